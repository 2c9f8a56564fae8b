#!/bin/sh
scripts/bench profiles --bin target/tuned --out results/20270101-0.4.0-profiles
