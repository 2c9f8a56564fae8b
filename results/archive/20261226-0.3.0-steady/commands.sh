#!/bin/sh
scripts/bench steady --bin target/tuned --out results/20261226-0.3.0-steady
