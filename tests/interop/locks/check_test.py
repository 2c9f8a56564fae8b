#!/usr/bin/env python3
"""Shows that the checker finds each kind of violation, and accepts the histories that only resemble
one."""

import contextlib
import io
import json
import lzma
import tempfile
import unittest
from pathlib import Path

import check
from check import SECOND


def violations(history, owners=(), faults=(), end=20, acquisitions=0):
    """Writes the raw files of one lock, and returns the violations in their summary. Times are in
    seconds."""

    def micros(seconds):
        return round(float(seconds) * SECOND)

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with lzma.open(folder / "client.txt.xz", "wt") as file:
            for time, number, kind, *fields in map(str.split, history.split(";")):
                print(
                    micros(time),
                    number,
                    kind,
                    *([micros(fields[0])] if kind == "release" else fields),
                    file=file,
                )
        (folder / "owners.txt").write_text(
            "".join(f"{micros(time)} x {owner}\n" for time, owner in owners)
        )

        run = {
            "from": 0,
            "until": micros(end),
            "clock_step_seconds": 0,
            "version": "",
            "cpus": 1,
            "seed": 1,
            "acquisitions": acquisitions,
            "clients": {"client": {"locks": ["x"] * 3, "until": micros(end)}},
            "faults": [
                {
                    "kind": "kill",
                    "hosts": hosts,
                    "hits_leader": True,
                    "from": micros(start),
                    "until": micros(until),
                }
                for start, until, hosts in faults
            ],
        }
        (folder / "run.json").write_text(json.dumps(run))

        with contextlib.redirect_stdout(io.StringIO()) as output:
            has_passed = check.summarize(folder)
    found = [line for line in output.getvalue().splitlines() if line.startswith("- ")]
    assert has_passed == (not found)
    return "\n".join(found)


class Holders(unittest.TestCase):
    def test_holders_in_turn_pass(self):
        self.assertEqual(
            violations(
                "1 0 acquired 5; 2 0 release 2; 3 1 acquired 6; 4 1 release 4", acquisitions=2
            ),
            "",
        )

    def test_two_holders_with_live_leases_fail(self):
        self.assertIn(
            "0 and 1 both hold",
            violations("1 0 acquired 5; 2 1 acquired 6; 3 1 release 3; 4 0 release 4"),
        )

    def test_a_long_hold_is_compared_with_all_later_ones(self):
        history = "1 0 acquired 5; 2 1 acquired 6; 3 1 release 3; 4 2 acquired 7; 5 2 release 5; 6 0 release 6"
        self.assertIn("0 and 2 both hold", violations(history))

    def test_a_holder_whose_lease_may_have_expired_passes(self):
        self.assertEqual(
            violations("1 0 acquired 5; 3 1 acquired 6; 4 1 release 4; 5 0 release 2"), ""
        )

    def test_a_late_grant_to_an_expired_lease_passes_and_does_not_count(self):
        history = "1 1 acquired 6; 2 0 acquired 5; 3 0 release 0; 4 1 release 4"
        self.assertEqual(violations(history, acquisitions=2), "- client: only 1 of 2 acquisitions")

    def test_a_token_that_does_not_rise_fails(self):
        for token in (4, 5):
            self.assertIn(
                "follows token 5",
                violations(f"1 0 acquired 5; 2 0 release 2; 3 1 acquired {token}; 4 1 release 4"),
            )


class Waits(unittest.TestCase):
    WAIT = "1 0 wait a m1:1; 9 0 acquired 1; 10 0 release 10"

    def test_a_wait_for_a_free_lock_fails(self):
        self.assertIn("waited 8.0 s", violations(self.WAIT))

    def test_a_wait_that_never_ends_fails(self):
        self.assertIn("waited 19.0 s", violations("1 0 wait a m1:1"))

    def test_retries_do_not_hide_a_wait(self):
        self.assertIn(
            "waited 6.0 s", violations("1 0 wait a m1:1; 4 0 idle; 5 0 wait b m2:1; 8 0 idle")
        )

    def test_a_wait_behind_a_holder_passes(self):
        self.assertEqual(violations("0 1 acquired 1; 1 0 wait a m1:1; 8 1 release 8; 9 0 idle"), "")

    def test_only_another_owner_excuses_a_wait(self):
        self.assertEqual(violations(self.WAIT, owners=[(3, "b"), (6, "b")]), "")
        self.assertIn("waited 8.0 s", violations(self.WAIT, owners=[(3, "a"), (6, "a")]))
        self.assertIn("waited 7.0 s", violations(self.WAIT, owners=[(2, "b")]))

    def test_only_a_missing_quorum_excuses_a_wait(self):
        self.assertEqual(violations(self.WAIT, faults=[(2, 8, ["m1"])]), "")
        self.assertEqual(violations(self.WAIT, faults=[(2, 8, ["m2", "m3"])]), "")
        self.assertIn("waited 8.0 s", violations(self.WAIT, faults=[(2, 8, ["m2"])]))

    def test_a_client_that_chooses_its_member_must_leave_a_faulty_one(self):
        self.assertIn(
            "waited 8.0 s", violations("1 0 wait a any; 9 0 idle", faults=[(2, 8, ["m1"])])
        )

    def test_an_owner_that_never_leaves_fails(self):
        owners = [(time, "b") for time in range(200)]
        self.assertEqual(
            violations("1 0 wait a m1:1", owners, end=200), "- x: nobody got the lock for 200 s"
        )


if __name__ == "__main__":
    unittest.main()
