#!/bin/sh
scripts/bench cores --secs 2 --rounds 3 --bin BIN
