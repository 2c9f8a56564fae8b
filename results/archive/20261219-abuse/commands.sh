#!/bin/sh
scripts/bench-abuse --secs 8 --systems "quorate-native quorate-zk" --bin target/quick -- --quiet 4 --settle 4
