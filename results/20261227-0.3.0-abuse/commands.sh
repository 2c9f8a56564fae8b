#!/bin/sh
scripts/bench abuse --secs 300 --systems quorate-native --kinds 'idle=19000 slow=2000 deaf frames' --together yes --bin target/tuned --out results/20261227-0.3.0-abuse -- --rate 1250 --depth 4
