#!/bin/sh
scripts/bench stages --bin target/tuned --out results/20270101-0.4.0-stages
