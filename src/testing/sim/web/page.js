// Draws the simulator's cluster, and passes the reader's actions to it. Time counts in simulated milliseconds.

const KEYS = ["x", "y", "z"];
const STORY_START_MS = 4000, WAIT_MAX_MS = 10000, REPLAY_MAX_MS = 600000;
const $ = id => document.getElementById(id);

let wasm, view, now, isPlaying;
let actions; // Each has a time, a letter, a node and one more digit, as in "1200c13".
let scenes = []; // The rest of the current story.
let goal; // The scene that is running, and its deadline.

// Base64 would make the page a fifteenth larger.
function decodeBase85(text) {
  const DIGITS = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";
  const words = new DataView(new ArrayBuffer(text.length / 5 * 4));
  for (let index = 0; index < text.length; index++) {
    const offset = Math.floor(index / 5) * 4;
    words.setUint32(offset, words.getUint32(offset) * 85 + DIGITS.indexOf(text[index]));
  }
  return words;
}

async function loadModule() {
  const compressed = new Blob([decodeBase85(MODULE)]).slice(0, MODULE_BYTES);
  const bytes = await new Response(compressed.stream().pipeThrough(new DecompressionStream("gzip"))).arrayBuffer();
  // The simulator does no I/O. Only the standard library calls WASI: for the seeds of hash tables, its environment, and panics.
  const wasi = {
    random_get: () => 0,
    environ_sizes_get(...addresses) {
      addresses.forEach(address => new DataView(wasm.memory.buffer).setUint32(address, 0));
      return 0;
    },
  };
  const ENOSYS = 52, imports = new Proxy(wasi, { get: (known, name) => known[name] ?? (() => ENOSYS) });
  wasm = (await WebAssembly.instantiate(bytes, { wasi_snapshot_preview1: imports })).instance.exports;
}

function command(letter, a, b) {
  const address = wasm.quorate_command(letter.charCodeAt(0), a, b), bytes = new Uint8Array(wasm.memory.buffer, address);
  view = JSON.parse(new TextDecoder().decode(bytes.subarray(0, bytes.indexOf(0))));
}

const advanceTo = time => command("t", now = time);

function act(letter, node, digit = 0) {
  command(letter, node, digit);
  actions.push(`${now}${letter}${node}${digit}`);
}

function saveAddress() {
  history.replaceState(null, "", `#seed=${$("seed").value}&nodes=${view.nodes.length}&time=${now}&actions=${actions}`);
}

function addButton(parent, text, action) {
  const button = Object.assign(parent.appendChild(document.createElement("button")), { textContent: text });
  onEvent(button, "click", action);
  return button;
}

function onEvent(element, type, action) {
  element.addEventListener(type, () => { action(); saveAddress(); draw(); });
}

const nodeIds = () => view.nodes.map((_, index) => index + 1);
const links = () => nodeIds().flatMap(a => nodeIds().slice(a).map(b => [a, b]));

function reset() {
  $("seed").value >>>= 0;
  command("n", +$("seed").value, +$("size").value);
  [now, actions, scenes, goal] = [0, [], [], null];
  advanceTo(0);
  $("caption").textContent = "Choose a story, or use the buttons of the nodes.";
  $("nodes").innerHTML = `<div class="card"><div class="row"><h2></h2><span class="note"></span><span class="values"></span></div>
    <ol class="log"></ol><div class="row" role="group"></div></div>`.repeat(view.nodes.length);
  for (const id of nodeIds()) {
    const buttons = Object.assign($("nodes").children[id - 1].lastChild, { ariaLabel: `Node ${id}` });
    addButton(buttons, "Write", () => act("w", id, $("key").selectedIndex));
    addButton(buttons, "Kill", () => act("k", id));
    addButton(buttons, "Damage disk", () => act("d", id));
  }
  $("links").replaceChildren();
  links().forEach(([a, b]) => addButton($("links"), `Cut ${a}–${b}`, () => act("c", a, b)));
}

function replayAddress() {
  const address = new URLSearchParams(location.hash.slice(1)), size = address.get("nodes") === "5" ? 5 : 3;
  const advance = time => advanceTo(Math.max(now, Math.min(time >>> 0, REPLAY_MAX_MS)));
  [$("seed").value, $("size").value] = [(address.get("seed") ?? 1) >>> 0, size];
  reset();
  for (const [, time, letter, node, digit] of (address.get("actions") ?? "").matchAll(`(\\d+)([wkcd])([1-${size}])([0-${size}])`)) {
    advance(time);
    act(letter, +node, +digit);
  }
  advance(address.get("time") ?? STORY_START_MS);
  isPlaying = !address.has("time") && !matchMedia("(prefers-reduced-motion)").matches;
  draw();
}

// Runs until a node changes, or a message leaves or arrives.
function step() {
  const describe = () => JSON.stringify([view.nodes, view.messages.map(message => [message.from, message.to, message.kind])]);
  for (const before = describe(), deadline = now + WAIT_MAX_MS; describe() === before && now < deadline;) {
    if (!tick()) break;
  }
  isPlaying = false;
}

function beginStory(story) {
  [$("seed").value, $("size").value] = [1, 3];
  reset();
  advanceTo(STORY_START_MS);
  scenes = [...story];
  nextScene();
  draw();
  $("next").focus();
}

// Begins the next scene, or skips to the end of the one that is running.
function nextScene() {
  if (goal) {
    while (tick());
    return;
  }
  goal = { ...scenes.shift(), deadline: now + WAIT_MAX_MS };
  if (leader() && findNode("follower")) goal.act?.();
  isPlaying = true;
}

// Advances by one millisecond. Returns false if a scene has ended.
function tick() {
  advanceTo(now + 1);
  if (!goal || (!goal.until() && now < goal.deadline)) return true;
  $("caption").textContent = goal.until() ? goal.text : "The cluster has left this story. Choose it again to start over.";
  if (!goal.until()) scenes = [];
  [goal, isPlaying] = [null, false];
  saveAddress();
  return false;
}

function drawNetwork() {
  const place = id => {
    const angle = 2 * Math.PI * (id - 1) / view.nodes.length, [middle, height] = view.nodes.length === 3 ? [172, 134] : [149, 113];
    return [170 + 138 * Math.sin(angle), middle - height * Math.cos(angle)];
  };
  const lines = links().map(([a, b]) => {
    const [[x1, y1], [x2, y2]] = [place(a), place(b)];
    return `<line x1="${x1}" y1="${y1}" x2="${x2}" y2="${y2}" class="${view.cuts.includes(`${a}${b}`) ? "cut" : ""}"/>`;
  });
  const labelled = new Set(); // One label for each direction of a link stays readable.
  const messages = view.messages.toSorted((a, b) => (a.kind === "Heartbeat") - (b.kind === "Heartbeat")).map(({ from, to, progress, kind }) => {
    const point = place(from).map((start, axis) => start + (place(to)[axis] - start) * (0.22 + 0.56 * progress));
    const label = labelled.size < labelled.add(`${from}${to}`).size ? kind : "";
    return `<g class="message" transform="translate(${point})"><circle r="5"/><text y="${from < to ? -9 : 18}">${label}</text></g>`;
  });
  const nodes = view.nodes.map((node, index) => `<g class="${node?.role ?? "stopped"}" transform="translate(${place(index + 1)})">
    <circle r="33"/><text y="-6" font-weight="bold">${index + 1}</text><text y="9">${node?.role ?? "stopped"}</text></g>`);
  $("network").innerHTML = [...lines, ...nodes, ...messages].join("");
  links().forEach((link, index) => $("links").children[index].ariaPressed = view.cuts.includes(link.join("")));
}

// Replacing unchanged content would drop the reader's selection, and clicks in some browsers.
function update(element, html) {
  if (element.innerHTML !== html) element.innerHTML = html;
}

function draw() {
  drawNetwork();
  view.nodes.forEach((node, index) => {
    const [title, facts, values, log, write, kill, damage] = $("nodes").children[index].querySelectorAll("h2, span, ol, button");
    const box = ({ index, epoch, state }) => `<li class="${state}" title="${state}">${index}<small>${epoch ? `e${epoch}` : ""}</small></li>`;
    update(title, `Node ${index + 1}: ${node?.role ?? "stopped"}`);
    update(facts, node ? `epoch ${node.epoch}, commit ${node.commit}` : "");
    update(values, node?.values.map((value, key) => `${KEYS[key]}=${value}`).join(" ") ?? "");
    update(log, node?.log.map(box).join("") ?? "");
    update(write, `Write ${$("key").value}`);
    update(kill, node ? "Kill" : "Start");
    write.disabled = damage.disabled = !node;
  });
  update($("play"), isPlaying ? "Pause" : "Play");
  update($("clock"), `${(now / 1000).toFixed(3)} s. The specification has allowed ${view.checkedSteps} steps.`);
  $("next").hidden = !scenes.length && !goal;
  showFailure(view.failure && `The run has ended: ${view.failure}. Press Reset to begin again.`);
}

function showFailure(text) {
  Object.assign($("failure"), { hidden: !text, textContent: text });
  if (text) isPlaying = false;
}

async function main() {
  await loadModule();
  Object.entries(STORIES).forEach(([name, story]) => addButton($("stories"), name, () => beginStory(story)));
  Object.entries({ play: () => isPlaying = !isPlaying, step, reset, next: nextScene }).forEach(([id, action]) => onEvent($(id), "click", action));
  Object.entries({ seed: reset, size: reset, key: draw }).forEach(([id, action]) => onEvent($(id), "change", action));
  addEventListener("hashchange", replayAddress);
  replayAddress();
  for (let previous = 0, dueMs = 0; ;) {
    const time = await new Promise(requestAnimationFrame);
    if (isPlaying) {
      for (dueMs += Math.min(time - previous, 50) * $("speed").value; dueMs >= 1 && tick(); dueMs--);
      dueMs %= 1;
      draw();
    }
    previous = time;
  }
}

main().catch(error => showFailure(`The simulator has failed: ${error}. Reload the page.`));
