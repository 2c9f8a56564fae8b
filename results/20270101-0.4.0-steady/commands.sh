#!/bin/sh
scripts/bench steady --bin target/tuned --out results/20270101-0.4.0-steady
