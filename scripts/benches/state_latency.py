"""Splits the latencies at the fixed rate into the seconds in which a checkpoint was written, and the others."""

import base64
import gzip
import json
import math
import struct
import zlib
from collections import Counter
from statistics import median


def decode(text):
    """Returns the counts by value of a compressed HdrHistogram (format V2)."""
    data = zlib.decompress(base64.b64decode(text)[8:])
    digits, lowest = struct.unpack_from(">iq", data, 12)
    half = 2 ** math.ceil(math.log2(2 * 10**digits)) // 2
    counts, index, number, shift = Counter(), 0, 0, 0
    for byte in data[40:]:
        number, shift = number | (byte & 127) << shift, shift + 7
        if byte < 128:
            if number & 1:
                index += (number + 1) // 2  # A negative number is a run of empty buckets.
            else:
                bucket = max(0, index // half - 1)
                counts[(index - bucket * half + 1) << bucket + lowest.bit_length() - 1] += number // 2
                index += 1
            number = shift = 0
    return counts


def p999_ms(counts):
    left = math.ceil(counts.total() * 0.999)
    for value in sorted(counts):
        left -= counts[value]
        if left <= 0:
            return value / 1e6
    return None


def split(path, cell):
    """For the seconds with and without a checkpoint on any node: their number, their p99.9, and the median of each one's p99.9.

    `path` is the cell's file.
    """
    stem = str(path).removesuffix(".cell.json")
    with gzip.open(f"{stem}.status.jsonl.gz", "rt") as lines:
        samples = [sample for sample in map(json.loads, lines) if sample.get("checkpoint")]
    busy, last = [], {}
    for sample in samples:
        before = last.get(sample["node"], sample)
        if sample["checkpoint"]["written_bytes"] != before["checkpoint"]["written_bytes"]:
            busy.append((before["at_s"], sample["at_s"]))
        last[sample["node"]] = sample
    groups = {True: [], False: []}
    for phase in {"rate", "calm"} & cell.keys():
        with open(f"{stem}.{phase}.hlog") as lines:
            for start, length, _, text in (line.split(",") for line in lines if line[0].isdigit()):
                start = cell[phase]["window_at_s"] + float(start)
                is_busy = any(begin < start + float(length) and start < end for begin, end in busy)
                if (counts := decode(text)) and not (is_busy and phase == "calm"):
                    groups[is_busy].append(counts)
    return [(len(group), p999_ms(sum(group, Counter())), median(map(p999_ms, group)) if group else None) for group in groups.values()]
