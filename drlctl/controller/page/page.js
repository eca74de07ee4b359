// Draws the snapshots (snapshot.py) and explanations (explanation.py) of a controller.
// Devices choose some of the texts, so texts enter the page only as text nodes.

import { html, present } from "./elements.js";

const PARTS = ["device", "uplink", "edge", "wan", "cloud", "other"];
const TIERS = ["device", "edge", "cloud"];
const LINKS = ["uplink", "wan"];
const ICONS = {
  device: "M3 8h4l2-3h6l2 3h4v11H3zM12 10a3 3 0 1 0 0 6a3 3 0 1 0 0-6",
  edge: "M3 4h18v7H3zM3 13h18v7H3zM6 7.5h3M6 16.5h3",
  cloud: "M7 19a4.5 4.5 0 0 1-.6-9a6 6 0 0 1 11.6 1a4 4 0 0 1 0 8z",
};
const RECENT_S = 10;

let snapshot = null;
let chosenNumber = null;
let offlineTimer = null;

// ---------------------------------------------------------------- elements and numbers

const find = (selector) => document.querySelector(selector);
const fill = (selector, ...children) => find(selector).replaceChildren(...present(children));

function svg(tag, attributes, ...children) {
  const element = document.createElementNS(find("svg").namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function styled(element, properties) {
  for (const [name, value] of Object.entries(properties)) element.style.setProperty(`--${name}`, value);
  return element;
}

const short = (value) => String(value >= 10 ? Math.round(value) : Number(Number(value).toPrecision(2)));
const time = (seconds) => (seconds >= 1 ? `${short(seconds)} s` : `${short(Math.round(seconds * 1e4) / 10)} ms`);
const rate = (bytesPerS) => (bytesPerS >= 125e3 ? `${short(bytesPerS / 125e3)} Mbit/s` : `${short(bytesPerS / 125)} kbit/s`);
const percent = (share) => `${short(Math.round(share * 1e3) / 10)}%`;
const price = (cost) => Number(cost).toFixed(cost < 100 ? 3 : 0);
const clock = (atS) => new Date(atS * 1e3).toLocaleTimeString("en-GB");
const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;
const small = (text) => html("small", "", text);
const meter = (share) => styled(html("div", "meter"), { share: `${Math.min(share, 1) * 100}%` });
const choice = ({ place, detail }) => html("span", "", `${place} `, small(detail));
const via = ({ route }) => route && snapshot.routes.edges.length > 1 && small(`, via ${route}`);
const notice = (kind, title, text) => html("p", `notice ${kind}`, html("b", "", `${title} `), text);

// ---------------------------------------------------------------- state

function showState(kind, text, notices) {
  find("#state").className = `pill ${kind}`;
  if (find("#state").textContent !== text) fill("#state", text);
  fill("#notices", notices);
  document.title = `${text} · drlctl`;
}

function drawState({ devices, problems, goals, rollout }) {
  const warnings = { goal: "Goal in danger", drift: "Drift" };
  const level = (kind) => (warnings[kind] ? "warn" : "bad");
  const notices = [
    ...problems.map(({ kind, text }) => notice(level(kind), sentence(kind), `${text}.`)),
    rollout.candidate && notice("", "Rollout.", sentence(rollout.news)),
    ...goals.map((text) => notice("", "Met.", sentence(text))),
  ];
  if (problems.length) showState(level(problems[0].kind), warnings[problems[0].kind] ?? "Fault", notices);
  else if (!devices.length) showState("warn", "No device", notices);
  else showState("", "Healthy", notices);
}

function drawOffline() {
  document.body.classList.add("offline");
  const since = snapshot ? ` This is its state at ${clock(snapshot.at_s)}.` : "";
  showState("bad", "No connection", notice("bad", "The controller does not answer.", `The page keeps trying.${since}`));
}

// ---------------------------------------------------------------- topology

// The tiers that exist for a device. It reports the link to each, also to one that it does not reach.
const tiersOf = (device) => TIERS.slice(0, device.links.length + 1);

// The class of a tier or link, and its label.
function condition(device, part, index) {
  if (!device.nodes[index]) return ["bad", html("span", "pill", "not reached")];
  const drift = device.drift.find((each) => each.part === part);
  if (!drift) return ["", small("too few requests to judge drift")];
  const ratio = drift.measured_s / drift.expected_s;
  const text = ratio > 1 ? `${short(ratio)} times as slow` : `${short(1 / ratio)} times as fast`;
  const label = html("span", "pill", drift.is_beyond_limit ? text : "no drift");
  label.title = `measured ${time(drift.measured_s)}, expected ${time(drift.expected_s)}`;
  return [drift.is_beyond_limit ? "warn" : "", label];
}

function node(device, tier, index) {
  const [kind, label] = condition(device, tier, index);
  const seen = device.nodes[index];
  return html("div", `node ${kind}`,
    html("h3", "", svg("svg", { viewBox: "0 0 24 24" }, svg("path", { d: ICONS[tier] })), [device.name, device.edge, tier][index]),
    html("div", "", `${percent(device.busy[index])} busy `, index && small("with this device")),
    meter(device.busy[index]),
    seen && small(device.is_idle && !index ? "saves traffic: reports less often" : `${seen.num_waiting} waiting, backlog ${time(seen.backlog_s)}`),
    label);
}

function link(device, name, index) {
  const [kind, label] = condition(device, name, index + 1);
  const seen = device.nodes[index + 1] && device.links[index];
  const load = seen ? Math.min(1, device.sent_bytes_per_s[index] / Math.max(1, seen.rate_bytes_per_s)) : 0;
  return html("div", `link ${kind}`,
    html("div", "", html("b", "", name), seen && small(`${rate(seen.rate_bytes_per_s)}, delay ${time(seen.delay_s)}`)),
    styled(html("div", "wire"), { width: `${2 + 14 * load}px` }),
    html("div", "", seen && small(`${percent(load)} used, ${rate(device.sent_bytes_per_s[index])}`), label));
}

function drawTopology({ devices, num_devices, num_faulty }) {
  const select = find("#device");
  const device = devices.find(({ name }) => name === select.value) ?? devices[0];
  if (String([...select.options].map(({ value }) => value)) !== String(devices.map(({ name }) => name))) {
    fill("#device", devices.map(({ name }) => new Option(name, name, false, name === device.name)));
  }
  select.hidden = devices.length < 2;
  const listed = num_devices > devices.length ? ` The list has ${devices.length}, first those in most trouble.` : "";
  fill("#totals", num_devices > 1 && `${num_devices} devices: ${num_faulty} with a problem.${listed}`);
  fill("#emulated", device?.emulated && "Speeds or links are emulated");
  if (!device) return fill("#topology", html("p", "soft", "No device reports. Let one join the site, or start one with this controller's address as --controller."));
  const above = tiersOf(device).slice(1).flatMap((tier, index) => [link(device, LINKS[index], index), node(device, tier, index + 1)]);
  fill("#topology", node(device, "device", 0), above);
}

// A RouteReport arrives as an array.
const unpacked = ({ seen: [name, state, , cores, backlogS, bytesPerS, reachesCloud, numSent], ...rest }) =>
  ({ name, state, cores, backlogS, bytesPerS, reachesCloud, numSent, ...rest });

function edgeBox({ name, state, cores, backlogS, bytesPerS, numSent, speed, num_devices }, total) {
  const isLost = state === "does not answer";
  const facts = [speed && `speed ${percent(speed)}`, cores && `${cores} core${cores > 1 ? "s" : ""}, backlog ${time(backlogS)}`,
    bytesPerS && `uplink ${rate(bytesPerS)}`, num_devices && `${num_devices} device${num_devices > 1 ? "s" : ""}`];
  return html("div", `box ${isLost ? "bad" : ""}`, html("b", "", name === "cloud" ? "direct link" : name), total && percent(numSent / total),
    state !== "in use" && html("span", "pill", isLost ? "lost" : state), small(present(facts).join(" · ")), meter(numSent / (total || 1)));
}

// Three columns of boxes with equal heights, and the lines between them.
function drawRoutes({ routes: { edges: mapped, groups, num_devices } }) {
  const edges = mapped.map(unpacked);
  find("#map").hidden = !edges.length || (edges.length < 2 && num_devices < 2);
  const names = edges.map(({ name }) => name);
  const total = edges.reduce((sum, { numSent }) => sum + numSent, 0);
  const middle = (index, number) => (index + 0.5) / number;
  const line = (from, to, share, kind = "") => svg("path", { d: `M0 ${from}C0.5 ${from} 0.5 ${to} 1 ${to}`, "stroke-width": 1 + 16 * share, class: kind });
  const lines = (paths) => svg("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none" }, ...paths);
  const uplinks = groups.flatMap(({ sent, lost }, row) => [...new Set([...Object.keys(sent), ...lost])].map((name) => {
    const ends = [middle(row, groups.length), middle(names.indexOf(name), names.length)];
    return lost.includes(name) ? line(...ends, 0, "bad") : line(...ends, sent[name] / (total || 1));
  }));
  const wans = edges.flatMap(({ reachesCloud }, row) => (reachesCloud ? [line(middle(row, edges.length), 0.5, 0)] : []));
  const rest = num_devices - groups.reduce((sum, group) => sum + group.num_devices, 0);
  const box = (text, more) => html("div", "box", html("b", "", text), more && small(more));
  fill("#routes",
    html("div", "", groups.map(({ label }, row) => box(label, rest && row === groups.length - 1 && `not shown: ${rest} more devices`))),
    lines(uplinks), html("div", "", edges.map((edge) => edgeBox(edge, total))), wans.length && [lines(wans), html("div", "", box("cloud"))]);
}

// ---------------------------------------------------------------- charts

function roundedUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 3, 4, 6, 8, 10, 20].find((factor) => factor * power >= value);
}

function timeAxis({ points, at_s, step_s, span_s }) {
  const span = Math.min(span_s, 60 * Math.ceil((at_s - (points[0]?.at_s ?? at_s - 1)) / 60));
  return { points, place: (point) => point.at_s + step_s / 2, step: step_s, span, end: at_s, labels: [`${span / 60} min ago`, "now"] };
}

const figure = (id, value, text) => fill(`#${id} .figure`, `${value || "–"} `, small(text || "no request"));

// `lines`: functions from a point to its value. The axis reaches at least to `least`.
function chart(id, lines, format, least, { points, place, step, span, end, labels } = timeAxis(snapshot)) {
  const { width, height } = find(`#${id} svg`).getBoundingClientRect();
  const top = roundedUp(Math.max(least, ...lines.flatMap((line) => points.map(line))));
  const left = 12 + 7 * Math.max(format(top).length, format(top / 2).length);
  if (width <= left) return;
  const x = (at) => width - ((end - at) / span) * (width - left);
  const y = (value) => height - 18 - (value / top) * (height - 26);
  const path = (line) => points.map((point, index) => {
    if (line(point) === null) return "";
    const before = points[index - 1];
    const isJoined = before && line(before) !== null && place(point) - place(before) <= 3 * step;
    return `${isJoined ? "L" : "M"}${x(place(point))} ${y(line(point))}h0`;
  }).join("");
  fill(`#${id} svg`,
    points.filter((point) => point.is_drifting).map((point) =>
      svg("rect", { x: x(point.at_s), y: y(top), width: x(step) - x(0) + 0.5, height: y(0) - y(top) })),
    [0, top / 2, top].flatMap((value) => [
      svg("line", { x1: left, x2: width, y1: y(value), y2: y(value) }),
      svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, format(value)),
    ]),
    svg("text", { x: left, y: height - 3 }, labels[0]),
    svg("text", { x: width, y: height - 3, "text-anchor": "end" }, labels[1]),
    lines.map((line) => svg("path", { d: path(line) })));
}

function drawCharts({ points, recent, recent_s, step_s }) {
  const missed = (point) => point.num_missed / point.num_requests;
  figure("rate", short((recent?.num_requests ?? 0) / recent_s), "per second");
  figure("latency", recent?.p50_s && time(recent.p50_s), recent?.p50_s ? `median; p95 ${time(recent.p95_s)}` : "no answer");
  figure("misses", recent && percent(missed(recent)), recent && `${recent.num_missed} of ${recent.num_requests}`);
  figure("cost", recent && price(recent.cost), recent && "per request");
  chart("rate", [(point) => point.num_requests / step_s], short, 2);
  chart("latency", [(point) => point.p50_s, (point) => point.p95_s], time, 0.002);
  chart("misses", [missed], percent, 0.1);
  chart("cost", [(point) => point.cost], short, 0.02);
  // Only requests with labels can be wrong. A step has few of them, so each point has those of the steps before it too.
  const wrong = (...some) => {
    const sum = (name) => some.reduce((total, point) => total + point[name], 0);
    return sum("num_labelled") ? sum("num_wrong") / sum("num_labelled") : null;
  };
  const lately = (last) => wrong(...points.filter(({ at_s }) => at_s <= last.at_s && at_s > last.at_s - RECENT_S));
  const shares = new Map(points.map((point) => [point, point.num_labelled ? lately(point) : null]));
  const hasLabels = recent?.num_labelled > 0;
  find("#wrong").hidden = !points.some((point) => point.num_labelled);
  figure("wrong", hasLabels && percent(wrong(recent)), hasLabels ? `${recent.num_wrong} of ${recent.num_labelled} answers with a label` : "no label");
  chart("wrong", [(point) => shares.get(point)], percent, 0.1);
}

function drawTraining({ training }) {
  const last = training?.rounds.at(-1);
  find("#training").hidden = !last;
  if (!last) return;
  const { job, rounds } = training;
  const latest = (name) => rounds.findLast((each) => each[name] !== null)?.[name] ?? null;
  const size = (bytes) => (bytes >= 1e6 ? `${short(bytes / 1e6)} MB` : `${short(bytes / 1e3)} kB`);
  const chooser = { policy: "policy", adaptive: "adaptive rule", configuration: "configuration" }[last.tau_by] ?? "job";
  fill("#job", `${job.model}, rounds 1 to ${last.round} of at most ${job.rounds}`);
  figure("loss", latest("test_loss")?.toFixed(3), `test; training ${price(last.loss)} (pale)`);
  figure("accuracy", latest("accuracy") !== null && percent(latest("accuracy")), "on held-back data");
  figure("tau", `${last.tau} steps`, `set by the ${chooser}`);
  figure("traffic", size(last.up_bytes[0]), `sent; received ${size(last.down_bytes[0])} (pale)`);
  figure("serving", last.serving_s && time(last.serving_s), last.serving_s && "p95 on the slowest device");
  const axis = { points: rounds, place: ({ round }) => round, step: 1, span: last.round - 1 || 1, end: last.round, labels: ["round 1", last.round] };
  chart("loss", [(each) => each.test_loss, (each) => each.loss], short, 0.02, axis);
  chart("accuracy", [(each) => each.accuracy], percent, 1, axis);
  chart("tau", [(each) => each.tau], short, 2, axis);
  chart("traffic", [(each) => each.up_bytes[0], (each) => each.down_bytes[0]], size, 2000, axis);
  chart("serving", [(each) => each.serving_s], time, 0.002, axis);
}

// ---------------------------------------------------------------- lists

function drawDecisions({ decisions, deciders, recent }) {
  if (!recent) return fill("#decisions", small("No request in the last seconds."));
  const share = (number) => number / recent.num_requests;
  fill("#decisions",
    decisions.map(([decision, number]) => html("div", "share", choice(decision), percent(share(number)), meter(share(number)))),
    small(`Decided by ${deciders.map(([name, number]) => `${name}: ${percent(share(number))}`).join("; by ")}`));
}

function drawRequests() {
  const filter = find("#filter").value;
  const rows = snapshot[filter].map((row) => {
    const result = row.status === "ok" ? time(row.latency_s) : html("span", "bad", row.status.replace("_", " "));
    const button = html("button", "", small(clock(row.at_s)), html("span", "", choice(row.choice), via(row)), result);
    button.value = row.number;
    button.ariaPressed = row.number === chosenNumber;
    button.onclick = () => explain(row.number).then(() => find("#why").scrollIntoView({ block: "nearest" }));
    return button;
  });
  const hint = filter === "missed" ? "No request has missed its deadline." : "None yet. To send some: drlctl infer FILE --rate 20";
  fill("#requests", rows.length ? rows : small(hint));
}

function drawRelease({ rollout: { present: inUse, label, news, nodes, num_nodes, num_more_behind } }) {
  const rows = nodes.map(({ name, tier, release: { present: own, held = [] } }) => {
    const others = held.filter((number) => number !== own);
    const runs = html("span", own === inUse ? "" : "bad", own ? `runs release ${own}` : "has no release yet");
    return html("div", "event", small(tier), html("span", "", `${name} `, runs, others.length && ` and holds ${others.join(", ")}`));
  });
  fill("#release",
    html("p", "", html("b", "", `Release ${inUse} is in use `), small(label)), news && html("p", "", sentence(news)),
    rows, num_nodes > nodes.length && small(`And ${num_nodes - nodes.length} more nodes, of which ${num_more_behind} are behind.`));
}

function drawEvents({ events }) {
  const rows = events.map(({ at_s, text }) => html("div", "event", small(clock(at_s)), sentence(text)));
  fill("#events", rows.length ? rows : small("Drift and releases appear here."));
}

// ---------------------------------------------------------------- the explanation

function bar(partsS, latencyS, fullS) {
  const otherS = Math.max(0, latencyS - partsS.reduce((sum, each) => sum + each));
  return html("div", "bar", [...partsS, otherS].map((seconds, index) => {
    const piece = styled(html("i", ""), { share: `${(seconds / fullS) * 100}%`, colour: `var(--${PARTS[index]})` });
    piece.title = `${PARTS[index]}: ${time(seconds)}`;
    return piece;
  }));
}

function observed({ nodes, links, arrival_rate_per_s }, name) {
  const device = snapshot.devices.find((each) => each.name === name);
  const tiers = device ? tiersOf(device) : TIERS;
  const work = tiers.map((tier, index) => `${tier} ${nodes[index].reachable ? time(nodes[index].backlog_s) : "not reached"}`);
  const uplink = nodes[1].reachable ? ` Uplink: ${rate(links[0].rate_bytes_per_s)}.` : "";
  return `Waiting work: ${work.join(", ")}.${uplink} Load: ${short(arrival_rate_per_s)} requests per second.`;
}

function drawExplanation({ request, decider, deadline_s, parts_s, observation, candidates }) {
  const fullS = Math.max(request.latency_s, ...candidates.map((each) => Math.min(each.latency_s, deadline_s)));
  const row = (kind, ...cells) => html("div", `candidate ${kind}`, cells.map((cell) => html("div", "", cell)));
  const isAnswered = ["ok", "late"].includes(request.status);
  const result = isAnswered ? `Answered in ${time(request.latency_s)}` : `No answer (${request.status.replace("_", " ")})`;
  fill("#why",
    html("p", "", `Request ${request.number} of ${request.device} at ${clock(request.at_s)}, ${request.route && `sent to ${request.route}, `}decided by `, html("b", "", decider),
      `. ${result}; the deadline was ${time(deadline_s)}.`),
    observation && html("p", "soft", observed(observation, request.device)),
    decider.includes("drift") && candidates.findIndex((each) => each.is_chosen) > 0 && html("p", "soft", "This request measured an unused tier."),
    row("soft", candidates.length && "Predictions, best first", "", "latency", "accuracy", "cost", "cost to others", "policy prefers"),
    candidates.map((each) => row(each.is_chosen ? "chosen" : "", [each.is_chosen && "✓ ", choice(each.choice)],
      bar(each.parts_s, each.latency_s, fullS), html("span", each.latency_s > deadline_s ? "bad" : "", time(each.latency_s)),
      `${(each.accuracy * 100).toFixed(1)}%`, price(each.cost), price(each.later_cost), each.preference === null ? "–" : percent(each.preference))),
    // Without an answer, the device knows only its own part.
    row("happened", html("b", "", "What happened"), bar(isAnswered ? parts_s : [parts_s[0], 0, 0, 0, 0], request.latency_s, fullS),
      time(request.latency_s), "", price(request.cost)),
    html("p", "legend soft", PARTS.map((part) => html("span", "", styled(html("i", ""), { colour: `var(--${part})` }), part))));
}

async function explain(number) {
  chosenNumber = number;
  for (const button of document.querySelectorAll("#requests button")) button.ariaPressed = Number(button.value) === number;
  try {
    const response = await fetch(`request?number=${number}`);
    if (!response.ok) throw new Error(await response.text());
    const explanation = await response.json();
    if (number === chosenNumber) drawExplanation(explanation);
  } catch (error) {
    fill("#why", small(error.message));
  }
}

// ---------------------------------------------------------------- the stream

function draw() {
  document.body.classList.remove("offline");
  fill("#subject", Object.entries(snapshot.policies).map(([model, policy]) => `Model ${model}, policy ${policy}`).join(" · "));
  const trained = Object.entries(snapshot.trained_for).filter(([, parts]) => parts.length);
  fill("#trained", trained.map(([model, parts]) => `The policy of ${model} was trained for ${parts.join(" · ")}.`).join(" "));
  for (const drawPart of [drawState, drawRoutes, drawTopology, drawCharts, drawTraining, drawDecisions, drawRelease, drawEvents]) drawPart(snapshot);
  // The list stands still while somebody chooses from it.
  const isPointedAt = matchMedia("(hover: hover)").matches && find("#requests button:hover");
  if (!isPointedAt && !find("#requests :focus-visible")) drawRequests();
  if (chosenNumber === null && snapshot.latest.length) explain(snapshot.latest[0].number);
}

const stream = new EventSource("events");
stream.onerror = drawOffline;
stream.onmessage = ({ data }) => {
  clearTimeout(offlineTimer);
  offlineTimer = setTimeout(drawOffline, 5000);
  snapshot = JSON.parse(data);
  draw();
};
find("#device").onchange = () => drawTopology(snapshot);
find("#filter").onchange = () => snapshot && drawRequests();
addEventListener("resize", () => snapshot && [drawCharts, drawTraining].forEach((drawPart) => drawPart(snapshot)));
