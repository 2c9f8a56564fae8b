#!/bin/sh
scripts/bench steady --bin target/tuned --out results/20261227-0.3.0-steady
