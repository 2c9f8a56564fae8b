#!/bin/sh
scripts/bench profiles --bin target/tuned --out results/20261226-0.3.0-profiles
