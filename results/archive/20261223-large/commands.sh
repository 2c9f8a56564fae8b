#!/bin/sh
scripts/bench large --bin target/bin
