// The live view. It asks for new frames only while the page is visible.

import { html } from "./elements.js";

const RETRY_MS = 1000;
const TIMEOUT_MS = 10000;
const STALE_S = 5;
const TONES = { starting: "warn", slow: "warn", down: "bad", failing: "bad" };

const find = (selector) => document.querySelector(selector);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const tiles = new Map();

function formatDuration(seconds) {
  if (seconds < 100) return `${Math.round(seconds)} s`;
  if (seconds < 6000) return `${Math.round(seconds / 60)} min`;
  return seconds < 2 * 86400 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

function formatSince(part, now) {
  const since = new Date(part.since);
  return `${since.toLocaleString()} (${formatDuration(Math.max(0, now - since) / 1000)})`;
}

function setPill(pill, state, text = state) {
  pill.className = `pill ${TONES[state] ?? ""}`;
  pill.textContent = text;
  return pill;
}

function describeFindings(result) {
  if (result.error) return result.error;
  const counts = new Map();
  for (const name of result.names) counts.set(name, (counts.get(name) ?? 0) + 1);
  return [...counts].map(([name, count]) => (count > 1 ? `${count} × ${name}` : name)).join(", ") || "nothing found";
}

function describeComputation(result) {
  const place = result.computed_on && `on ${result.computed_on}`;
  const latency = `${Math.round(result.latency_s * 1000)} ms${result.is_late ? ", late" : ""}`;
  return [place, result.produced_by, latency, result.is_emulated && "EMULATED"].filter(Boolean).join(" · ");
}

class Tile {
  constructor(name) {
    const href = `#${encodeURIComponent(name)}`;
    this.count = 0;
    this.pill = html("span", "pill");
    this.image = Object.assign(html("img", ""), { alt: `The newest frame of ${name}` });
    this.cover = html("b", "");
    this.found = html("p", "found");
    this.details = html("p", "soft");
    this.element = html("section", "camera",
      html("div", "heading", html("h2", "", Object.assign(html("a", "", name), { href })), this.pill),
      Object.assign(html("a", "screen", this.image, this.cover), { href }),
      this.found, this.details);
  }

  show(frame) {
    this.count = frame.count;
    this.readAtMs = performance.now() - frame.read_s_ago * 1000;
    this.size = frame.size.join(" × ");
    this.image.src = `data:image/jpeg;base64,${frame.jpeg}`;
    this.found.textContent = describeFindings(frame.result);
    this.computation = frame.result.error ? "" : describeComputation(frame.result);
  }

  // An old image must not pass for the present.
  update(camera) {
    const ageS = (performance.now() - this.readAtMs) / 1000;
    const isStale = this.readAtMs === undefined || ageS > STALE_S || camera.state === "down";
    this.element.classList.toggle("stale", isStale);
    this.cover.textContent = this.readAtMs === undefined ? "No image yet" : `This image is ${formatDuration(ageS)} old`;
    this.found.style.visibility = isStale ? "hidden" : "";
    setPill(this.pill, camera.state, camera.state === "ok" ? `${camera.fps.toFixed(1)} fps` : camera.state);
    this.details.textContent = isStale ? camera.place : [this.size, this.computation].filter(Boolean).join(" · ");
  }
}

function showCameras(reply) {
  if (JSON.stringify([...tiles.keys()]) !== JSON.stringify(reply.cameras.map((camera) => camera.name))) {
    tiles.clear();
    for (const { name } of reply.cameras) tiles.set(name, new Tile(name));
    find("#cameras").replaceChildren(...[...tiles.values()].map((tile) => tile.element));
    chooseCamera();
  }
  for (const frame of reply.frames) tiles.get(frame.camera).show(frame);
  for (const camera of reply.cameras) tiles.get(camera.name).update(camera);
}

// Elements that stay the same are kept, so that their text can be selected.
function replaceIfChanged(parent, children) {
  if (parent.textContent !== children.map((child) => child.textContent).join("")) parent.replaceChildren(...children);
}

function showHealth(reply) {
  const now = new Date(reply.now);
  const parts = [...reply.cameras.map((part) => ["Camera", part]), ...reply.receivers.map((part) => ["Receiver", part])];
  const problems = parts.filter(([, part]) => part.reason);
  replaceIfChanged(find("#notices"), problems.map(([kind, part]) =>
    html("p", `notice ${TONES[part.state]}`, html("b", "", `${kind} ${part.name} has been ${part.state} since ${formatSince(part, now)}: `), part.reason)));

  if (problems.length) setPill(find("#state"), "down", `${problems.length} problem${problems.length > 1 ? "s" : ""}`);
  else if (parts.some(([, part]) => part.state === "starting")) setPill(find("#state"), "starting");
  else setPill(find("#state"), "ok", "everything works");

  find("#receivers").hidden = !reply.receivers.length;
  replaceIfChanged(find("#receivers tbody"), reply.receivers.map((part) =>
    html("tr", "", [part.name, part.place, setPill(html("span", ""), part.state), part.sent.toLocaleString(), part.dropped.toLocaleString()]
      .map((cell) => html("td", "", cell)))));
}

function showOffline() {
  if (!document.body.classList.contains("offline")) {
    const text = `drlctl cameras has not responded since ${new Date().toLocaleString()}. `;
    find("#notices").replaceChildren(html("p", "notice bad", html("b", "", text), "The images are old."));
  }
  document.body.classList.add("offline");
  setPill(find("#state"), "down", "offline");
}

// The address may end in #NAME, which shows that camera alone.
function chooseCamera() {
  const chosen = [...tiles.keys()].find((name) => location.hash === `#${encodeURIComponent(name)}`);
  find("#all").hidden = chosen === undefined || tiles.size < 2;
  for (const [name, tile] of tiles) {
    tile.element.hidden = chosen !== undefined && name !== chosen;
    tile.count = 0;
  }
}

async function askForFrames() {
  const shown = [...tiles].filter(([, tile]) => !tile.element.hidden);
  const seen = Object.fromEntries(shown.map(([name, tile]) => [name, tile.count]));
  const width = Math.max(320, ...shown.map(([, tile]) => Math.ceil(tile.element.clientWidth * devicePixelRatio)));
  const query = new URLSearchParams({ want: JSON.stringify({ seen, width }) });
  const response = await fetch(`frames?${query}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.json();
}

addEventListener("hashchange", chooseCamera);
for (;;) {
  await new Promise(requestAnimationFrame); // which a hidden page never gets
  const reply = await askForFrames().catch(showOffline);
  if (reply) {
    document.body.classList.remove("offline");
    showCameras(reply);
    showHealth(reply);
  } else {
    await sleep(RETRY_MS);
  }
}
