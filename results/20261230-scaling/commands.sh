#!/bin/sh
scripts/bench cores --bin BIN --secs 2 --rounds 3 --out OUT
