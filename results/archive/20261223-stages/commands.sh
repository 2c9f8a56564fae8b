#!/bin/sh
scripts/bench stages --secs 5 --rounds 3 --bin target/tuned --out results/20261223-stages
