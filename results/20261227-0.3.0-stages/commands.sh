#!/bin/sh
scripts/bench stages --bin target/tuned --secs 10 --rounds 5 --out results/20261227-0.3.0-stages
