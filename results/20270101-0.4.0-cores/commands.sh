#!/bin/sh
scripts/bench cores --bin target/tuned --out results/20270101-0.4.0-cores
