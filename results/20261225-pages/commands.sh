#!/bin/sh
# 2026-12-25, commit 513be4fc
scripts/bench pages --secs 5 --limit 3000
