#!/bin/sh
scripts/bench steady --bin target/tuned --out results/20261223-steady
