package main

// The cases that are not compared or not sent, each with its reason. Cluster and member ids, terms, generated lease ids
// and one second of a lease's TTL may differ between servers; `settle` normalizes them.
const _ = `
Left open by the protocol:
- the order of pairs that are equal in what they were sorted by, and which of them a limit cuts off
- the order of a lease's keys, and of leases: the reference lists them by their expiry, quorate by their ids
- how a stream of a range is cut into messages, and how a watch's past events are
- which watch of a stream is told first of a revision
- the revision in the header of Campaign: the reference gives that of the candidate's key, quorate that of its victory
- how many events a watch still gets that is cancelled while they are under way

Accidents of the reference:
- A transaction may delete a key by a range whose end is "\0" and then put it with ignore_value or
  ignore_lease. The reference accepts that and then panics, on every member: not sent.
- When a transaction deleted a key by such a range and put it again, and that very revision is compacted to, the
  reference loses the pair and ends as soon as somebody reads it: such revisions are not compacted to.
- Once its first compaction was one to revision 0, the reference answers HashKV of revision 0 with the hash
  of that compaction: not sent.
- HashKV of a revision that was itself compacted to is answered from what the compaction stored, when it has
  ended: not sent, only revisions above the newest compaction.
- A stream of a range that names what to sort by, and no order, is sorted piece by piece, and goes on behind the
  last key of a piece: keys are left out, others come twice: not sent.
- HashKV of a negative revision is the hash of nothing there, and refused by quorate: not sent.
- A watch that a compaction ended keeps its id, and keeps its stream from announcing progress, until the client
  cancels it, which is answered by a second message: it is cancelled at once, and that message may be missing.
- A watch with an id that was cancelled before gets what the old one had not yet been told: such ids are not
  used again, on that stream, when events may have been under way.
- A watch may have the id -1, which also stands for all watches and for none: not sent.
`
