#!/bin/sh
scripts/bench stages --secs 4 --rounds 1 --bin BIN
