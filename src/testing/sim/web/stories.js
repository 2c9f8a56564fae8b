// Each scene may act on the cluster. It then runs until its condition holds, pauses, and shows its text.

const findNode = role => view.nodes.findIndex(node => node?.role === role) + 1;
const leader = () => view.nodes[findNode("leader") - 1];
const isInFlight = kind => view.messages.some(({ kind: other, progress }) => other === kind && progress > 0.45 && progress < 0.6);
const hasBatch = state => view.nodes.some(node => node?.log.some(batch => batch.state === state));
const isSettled = () => leader() && view.nodes.every(node => !node || node.commit === leader().end) && !hasBatch("unwritten");

const STORIES = {
  "An election": [
    { until: isSettled, text: "One node leads, and all three logs are equal. Next, the leader's process dies." },
    {
      act: () => act("k", findNode("leader")), until: () => isInFlight("PreVote"),
      text: "The leader's port refuses connections, so the others need no timeout. A pre-vote asks whether a campaign could succeed.",
    },
    { until: () => isInFlight("Vote"), text: "The candidate has saved a new epoch to its disk. It now asks for a vote, and names the end of its log." },
    { until: () => isInFlight("VoteResponse"), text: "The voter's own log is not newer, so it agrees. It has saved its vote before sending it." },
    { until: leader, text: "Two of three votes make a leader. It opens its epoch with an empty batch." },
    { until: isSettled, text: "That batch is committed, and with it all earlier ones. Start the old leader to see it catch up." },
  ],
  "A write": [
    { until: isSettled, text: "The key x is 0 on all nodes. Next, a client sends a write to a follower." },
    { act: () => act("w", findNode("follower")), until: () => isInFlight("Forward"), text: "The follower forwards the command to the leader." },
    { until: () => isInFlight("Append"), text: "The leader has put the command into a batch. It sends the batch while it writes its own copy." },
    { until: () => hasBatch("unwritten"), text: "A follower has the batch in memory. It acknowledges only what is on its disk." },
    { until: () => leader()?.values[0], text: "A majority has the batch on disk, so the leader commits and applies it." },
    { until: isSettled, text: "The followers have learnt the commit index. All nodes have the new value, and the client gets its response." },
  ],
  "A repair": [
    { act: () => act("w", findNode("leader")), until: () => leader()?.values[0] && isSettled(), text: "A write of x is committed. Next, a bit of it flips on a follower's disk." },
    {
      act: () => act("d", findNode("follower")), until: () => hasBatch("damaged"),
      text: "The follower has restarted and found a wrong checksum. It keeps the slot, because the batch may be committed. It may vote, but not lead.",
    },
    { until: () => isInFlight("Append") || isInFlight("BatchResponse"), text: "A peer sends an intact copy of that batch." },
    { until: () => isSettled() && !hasBatch("damaged"), text: "The follower has verified the copy and written it over the damage. Nothing was truncated or lost." },
  ],
};
