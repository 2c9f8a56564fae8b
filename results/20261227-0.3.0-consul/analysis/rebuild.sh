#!/bin/sh
# Makes README.md of this folder from its raw files.
exec loadgen report "$(dirname "$0")/.."
