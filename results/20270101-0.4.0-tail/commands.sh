python3 results/20261230-tail/measure.py polling target/tuned 3 5 >results/20270101-0.4.0-tail/polling.jsonl
python3 results/20261230-tail/measure.py directory target/tuned 1 60 >results/20270101-0.4.0-tail/directory.jsonl
python3 results/20261230-tail/measure.py deletion target/tuned 3 30 >results/20270101-0.4.0-tail/deletion.jsonl
python3 results/20261230-tail/measure.py hashes target/tuned 3 30 >results/20270101-0.4.0-tail/hashes.jsonl
python3 results/20261230-tail/measure.py starts target/tuned 5 6 >results/20270101-0.4.0-tail/starts.jsonl
python3 results/20261230-tail/measure.py checkpoints target/tuned 3 30 >results/20270101-0.4.0-tail/checkpoints.jsonl
python3 results/20261230-tail/measure.py high_rates target/tuned 3 20 >results/20270101-0.4.0-tail/high_rates.jsonl
python3 results/20261230-tail/measure.py rotated target/tuned 3 20 >results/20270101-0.4.0-tail/rotated.jsonl
