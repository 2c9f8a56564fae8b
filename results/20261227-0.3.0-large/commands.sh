#!/bin/sh
scripts/bench large --bin target/tuned --out results/20261227-0.3.0-large
