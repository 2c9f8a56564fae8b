#!/usr/bin/env python3
"""Reads `perf script --show-switch-events`, and says what the CPUs did while an event loop stalled.

Record with `perf record -a -e dummy --switch-events -m 64M`. Under this load, each loop runs at least once a millisecond. A stall is a
time of 2 ms or more in which a loop neither starts nor stops running. The argument is the name of the loops' threads."""

import bisect
import collections
import re
import sys

STALL_SECS = 0.002
LINE = re.compile(r"\s*(.*?) +(-?\d+) \[(\d+)\] +([\d.]+): PERF_RECORD_SWITCH_CPU_WIDE OUT")

# For each CPU, the runs as (end, start, thread, name).
runs = collections.defaultdict(list)
for name, thread, cpu, time in (match.groups() for match in map(LINE.match, sys.stdin) if match):
    start = runs[cpu][-1][0] if runs[cpu] else float(time)
    runs[cpu].append((float(time), start, thread, re.sub(r"[-/]\d.*", "", name)))

edges = collections.defaultdict(list)
for end, start, thread, name in (run for cpu_runs in runs.values() for run in cpu_runs):
    if name == sys.argv[1]:
        edges[thread] += [start, end]

# Stalls that overlap count once.
stalls = []
gaps = (gap for times in map(sorted, edges.values()) if len(times) > 10_000 for gap in zip(times, times[1:]))
for start, end in sorted(gap for gap in gaps if gap[1] - gap[0] >= STALL_SECS):
    if stalls and start < stalls[-1][1]:
        stalls[-1][1] = max(stalls[-1][1], end)
    else:
        stalls.append([start, end])


def longest_run(start, end):
    """The length and the thread's name of the longest run in this time. The idle task counts only if no other run took 1 ms."""
    overlaps = []
    for cpu_runs in runs.values():
        for run_end, run_start, _, name in cpu_runs[bisect.bisect(cpu_runs, (start,)) :]:
            if run_start > end:
                break
            overlaps.append((min(end, run_end) - max(start, run_start), name))
    long_runs = [overlap for overlap in overlaps if overlap[0] >= 0.001]
    return max((run for run in long_runs if run[1] != "swapper"), default=max(long_runs, default=(0, "short runs")))


causes = collections.defaultdict(list)
for start, end in stalls:
    causes[longest_run(start, end)[1]].append(round((end - start) * 1000, 1))
for name, lengths in sorted(causes.items(), key=lambda cause: -sum(cause[1])):
    print(f"  {name}: {len(lengths)} stalls, {sum(lengths):.0f} ms in all, the longest {max(lengths)} ms")
