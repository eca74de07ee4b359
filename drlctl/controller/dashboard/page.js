// Draws the snapshots (snapshot.py) and explanations (explanation.py) of a controller.
// Devices choose some of the texts, so texts enter the page only as text nodes.

import { html, present } from "./elements.js";

const PARTS = ["waiting", "device", "uplink", "edge", "wan", "cloud", "other"];
const TIERS = ["device", "edge", "cloud"];
const LINKS = ["uplink", "wan"];
const ICONS = {
  device: "M3 8h4l2-3h6l2 3h4v11H3zM12 10a3 3 0 1 0 0 6a3 3 0 1 0 0-6",
  edge: "M3 4h18v7H3zM3 13h18v7H3zM6 7.5h3M6 16.5h3",
  cloud: "M7 19a4.5 4.5 0 0 1-.6-9a6 6 0 0 1 11.6 1a4 4 0 0 1 0 8z",
};
const RECENT_S = 10;
// Devices report about every two seconds, so a point may have no requests. The timeline bridges gaps up to this length.
const GAP_S = 6;
const SHOWN_ACTIONS = 8;
// A wait is worth naming from this share of the SLO on, as in runtime/messages/feedback.py.
const NOTABLE_SHARE = 0.05;
// The controller sends a snapshot each second.
const SILENCE_MS = 5000;
const RETRY_MS = 1000;

let snapshot = null;
let receivedUnixS = 0;
let chosenNumber = null;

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
const time = (seconds) => (seconds >= 1 ? `${Number(seconds.toPrecision(3))} s` : `${short(Math.round(seconds * 1e4) / 10)} ms`);
// A limit is shown as its owner has set it.
const exactTime = (seconds) => (seconds >= 1 ? `${Number(seconds.toPrecision(7))} s` : `${Number((seconds * 1e3).toPrecision(7))} ms`);
const rate = (bytesPerS) => {
  const [unit, size] = [["Gbit/s", 125e6], ["Mbit/s", 125e3]].find(([, least]) => bytesPerS >= least) ?? ["kbit/s", 125];
  return `${short(bytesPerS / size)} ${unit}`;
};
// Only all and nothing are rounded to 100% and 0%.
const percent = (share) => `${share > 0 && share < 1 ? Math.min(Math.max(Math.round(share * 1e3), 1), 999) / 10 : Math.round(share * 100)}%`;
const price = (cost) => Number(cost).toFixed(cost < 100 ? 3 : 0);
const clock = (unixS) => new Date(unixS * 1e3).toLocaleTimeString("en-GB");
const endSentence = (text) => (/[.?]$/.test(text) ? text : `${text}.`);
const sentence = (text) => endSentence(`${text[0].toUpperCase()}${text.slice(1)}`);
const small = (text) => html("small", "", text);
const meter = (share) => styled(html("div", "meter"), { share: `${Math.min(share, 1) * 100}%` });
const choice = ({ place, detail }) => html("span", "", `${place} `, small(detail));
const via = ({ route, choice: { place } }) => route && (snapshot.routes.edges.length > 1 || place.endsWith("neighbour")) && small(`, via ${route}`);
const isAnswered = ({ status }) => ["ok", "late"].includes(status);
// The controller puts commands in backticks, and an arrow between an old and a new value.
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html("code", "", part) : part.replaceAll(" -> ", " → ")));
const notice = (kind, title, text) => html("p", `notice ${kind}`, html("b", "", `${title} `), withCode(text));

// ---------------------------------------------------------------- state

function showState(kind, text, notices) {
  find("#state").className = `pill ${kind}`;
  if (find("#state").textContent !== text) fill("#state", text);
  fill("#notices", notices);
  document.title = `${text} · drlctl`;
}

function drawState({ devices, problems, starting, rollout, downloads, headline }) {
  const label = ({ kind, text }) => ({ goal: text.split(" on ")[0], drift: "Drift" })[kind] ?? "Unhealthy";
  const level = (problem) => (/^Drift|at risk$/.test(label(problem)) ? "warn" : "bad");
  const notices = [
    ...problems.map((each) => (each.kind === "goal" ? notice(level(each), "", sentence(each.text)) : notice(level(each), sentence(each.kind), endSentence(each.text)))),
    starting && notice("", "Starting.", `Waiting for ${starting}.`),
    rollout.candidate && notice("", "Rollout.", sentence(rollout.news)),
    ...downloads.map((text) => notice("", "Release.", endSentence(text))),
  ];
  fill("#headline", headline);
  const worst = problems.find((each) => level(each) === "bad") ?? problems[0];
  if (worst) showState(level(worst), label(worst), notices);
  else if (starting) showState("warn", "Starting", notices);
  else if (!devices.length) showState("warn", "No device", notices);
  else showState("", "Healthy", notices);
}

function drawOffline() {
  document.body.classList.add("offline");
  const since = snapshot ? ` This is its state at ${clock(receivedUnixS)}.` : "";
  showState("bad", "No connection", notice("bad", "The controller is not responding.", `Reconnecting.${since}`));
}

// ---------------------------------------------------------------- tiles

// The policies that stand for serving without drlctl.
const BASELINES = new Map([["device-only", "device only"], ["edge-only", "server only"], ["cloud-only", "cloud only"]]);
const counted = ({ num_on_time, num_missed }) => num_on_time + num_missed;
const shareOf = (part, whole) => (whole ? Math.min(part / whole, 1) : null);
const amount = (value) => value.toLocaleString("en-US");
const plural = (number, noun) => `${amount(number)} ${noun}${number === 1 ? "" : "s"}`;
const chosenRange = () => snapshot.ranges[find("#span").value];
// JSON has null for the infinite latency of a miss without a response.
const latencyText = (seconds) => (seconds === null ? "> SLO" : time(seconds));
const nameMeasured = ({ policies }) => BASELINES.get(Object.values(policies)[0]) ?? "drlctl";

function shareTile(id, share, text, format = percent) {
  fill(`#${id} .figure`, share === null ? "no data" : format(share), meter(share ?? 0), small(text));
}

function drawP99({ latencies_s: [p50, p99], slo_s }) {
  const sloShare = p99 === undefined ? 0 : (p99 ?? Infinity) / slo_s;
  const median = p50 === undefined ? "" : `; p50 ${latencyText(p50)}`;
  fill("#p99 .figure", p99 === undefined ? "no data" : latencyText(p99), meter(sloShare), small(`SLO ${exactTime(slo_s)}${median}`));
  find("#p99").classList.toggle("warn", sloShare > 1);
}

function drawTiles({ num_devices }) {
  const range = chosenRange();
  const { counts } = range;
  // An estimate gets no decimals.
  const roughly = (share) => `${Math.round(share * 100)}%`;
  shareTile("device-only", shareOf(counts.num_device_only, counts.num_estimated), "device only", roughly);
  shareTile("server-only", shareOf(counts.num_server_only, counts.num_estimated), num_devices > 1 ? "server only; rough for several devices" : "server only", roughly);
  fill("#on-time h2", `On time with ${nameMeasured(range)}`);
  shareTile("on-time", shareOf(counts.num_on_time, counted(counts)), `of ${plural(counted(counts), "request")}, measured`);
  drawP99(range);
  shareTile("exact", shareOf(counts.num_exact, counts.num_responses), `of ${plural(counts.num_responses, "response")}`);

  let period = `Over the ${find("#span").selectedOptions[0].text}.`;
  if (range.since_unix_s) period = `Since ${range.is_since_start ? "the controller started" : "the SLO or the policy changed"} at ${clock(range.since_unix_s)}.`;
  if (range.num_left_out) period += ` Not included: ${plural(range.num_left_out, "request")} of another policy or SLO.`;
  const isPartial = counts.num_estimated < counted(counts);
  fill("#covered", `${period} Without drlctl, one machine runs the full model for every request, with no failover.`,
    isPartial && ` The estimates cover ${amount(counts.num_estimated)} of the requests.`);
}

// ---------------------------------------------------------------- topology

// The tiers that exist for a device. It reports the link to each, also to one that it does not reach.
const tiersOf = (device) => TIERS.slice(0, device.links.length + 1);

// The class of a tier or link, and its label.
function condition(device, part, index) {
  if (!device.nodes[index]) return ["bad", html("span", "pill", "unreachable")];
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
    html("h3", "", svg("svg", { viewBox: "0 0 24 24" }, svg("path", { d: ICONS[tier] })), [device.name, device.routes[0]?.[0] || tier, tier][index]),
    // Utilisation is computed from the reported requests, so it is unknown while a device saves traffic.
    !device.is_idle && [html("div", "", `${percent(device.busy[index])} utilised `, index && small("by this device")), meter(device.busy[index])],
    seen && small(device.is_idle && !index ? "saves traffic: reports less often" : `${index ? `${seen.num_waiting} queued` : `${device.num_in_flight} in flight`}, backlog ${time(seen.backlog_s)}`),
    label);
}

function link(device, name, index) {
  const [kind, label] = condition(device, name, index + 1);
  const seen = device.nodes[index + 1] && device.links[index];
  const load = seen ? Math.min(1, device.sent_bytes_per_s[index] / Math.max(1, seen.rate_bytes_per_s)) : 0;
  return html("div", `link ${kind}`,
    html("div", "", html("b", "", name), seen && small(`${rate(seen.rate_bytes_per_s)}, delay ${time(seen.delay_s)}`)),
    styled(html("div", "wire"), { width: `${2 + 14 * load}px` }),
    html("div", "", seen && !device.is_idle && small(`${percent(load)} utilised, ${rate(device.sent_bytes_per_s[index])}`), label));
}

function drawTopology({ devices, num_devices, num_faulty }) {
  const select = find("#device");
  const device = devices.find(({ name }) => name === select.value) ?? devices[0];
  if (String([...select.options].map(({ value }) => value)) !== String(devices.map(({ name }) => name))) {
    fill("#device", devices.map(({ name }) => new Option(name, name, false, name === device.name)));
  }
  select.hidden = devices.length < 2;
  const listed = num_devices > devices.length ? ` The list has ${devices.length}, the least healthy first.` : "";
  fill("#totals", num_devices > 1 && `${num_devices} devices: ${num_faulty} with a problem.${listed}`);
  // A RouteReport arrives as an array.
  const neighbours = (device?.neighbours ?? []).map(([name, state, , , , , , numSent]) => `${name} (${state}, was sent ${numSent} requests)`);
  fill("#neighbours", neighbours.length > 0 && `Neighbours of ${device.name}: ${neighbours.join(", ")}.`);
  fill("#emulated", device?.emulated && "Speeds or links are emulated");
  if (!device) return fill("#topology", html("p", "soft", "No device is connected. Add one with drlctl join."));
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

const figure = (id, value, text) => fill(`#${id} .figure`, `${value || "–"} `, small(text || "no requests reported"));

// A scale has the values of its grid lines, and the height of a value from 0 to 1.
const linear = (least) => (values) => {
  const top = roundedUp(Math.max(least, ...values));
  return { ticks: [0, top / 2, top], height: (value) => value / top };
};

// Its grid lines are `unit` times powers of ten.
const logarithmic = (unit) => (values) => {
  const powers = values.length ? values.map((value) => Math.log10(value / unit)) : [0];
  const low = Math.floor(Math.min(...powers));
  const step = Math.max(1, Math.ceil((Math.max(...powers) - low) / 3));
  const number = Math.max(1, Math.ceil((Math.max(...powers) - low) / step));
  const ticks = Array.from({ length: number + 1 }, (_, index) => unit * 10 ** (low + index * step));
  return { ticks, height: (value) => (Math.log10(value / unit) - low) / (number * step) };
};

// `lines`: functions from a point to its value, or to null. Infinity is drawn at the top. `decorate` makes further shapes from the plot's coordinates.
function chart(id, lines, format, scale, { points, place, gap, span, end, labels, left, roof = 8 }, decorate = () => []) {
  const box = find(`#${id} svg`).getBoundingClientRect();
  if (box.width <= left) return;
  const { ticks, height } = scale(lines.flatMap((line) => points.map(line)).filter(Number.isFinite));
  const floor = box.height - (labels ? 20 : 8);
  const x = (at) => Math.max(left, box.width - ((end - at) / span) * (box.width - left));
  const y = (value) => floor - Math.min(height(value), 1) * (floor - roof);
  const path = (line) => points.filter((point) => line(point) !== null).map((point, index, known) =>
    `${index && place(point) - place(known[index - 1]) <= gap ? "L" : "M"}${x(place(point))} ${y(line(point))}h0`).join("");
  fill(`#${id} svg`,
    ticks.flatMap((value) => [
      svg("line", { x1: left, x2: box.width, y1: y(value), y2: y(value) }),
      svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, format(value)),
    ]),
    labels && [svg("text", { x: left, y: box.height - 3 }, labels[0]), svg("text", { x: box.width, y: box.height - 3, "text-anchor": "end" }, labels[1])],
    decorate({ x, y, roof, floor }),
    lines.map((line) => svg("path", { d: path(line) })));
}

// ---------------------------------------------------------------- the timeline

const block = (colour, title, x1, x2, y1, y2) =>
  styled(svg("rect", { x: x1, y: y1, width: Math.max(0, x2 - x1), height: Math.max(0, y2 - y1) }, svg("title", {}, title)), { colour });
const swatch = (colour, text) => html("span", "", styled(html("i", ""), { colour }), text);
const nameOf = ({ place, detail }) => (detail ? `${place}: ${detail}` : place);
const shades = new Map();

// The hue says where an action runs. Actions of one hue get shades in the order in which they first appear.
function colourOf(action) {
  const hue = TIERS.find((tier) => tier === action.place) ?? (action.place.includes("+") ? "split" : "other");
  if (!shades.has(hue)) shades.set(hue, new Set());
  const index = [...shades.get(hue).add(nameOf(action))].indexOf(nameOf(action));
  return `color-mix(in srgb, var(--${hue}) ${[100, 52, 76, 28, 88, 40, 64][index % 7]}%, var(--paper))`;
}

function stackActions(points, { x, y }) {
  return points.filter((point) => point.num_requests).flatMap(({ at_s, actions, num_requests }, index, busy) => {
    const sinceS = at_s - busy[index - 1]?.at_s <= GAP_S ? busy[index - 1].at_s : at_s - GAP_S / 3;
    let top = 0;
    const blocks = actions.toSorted(([one], [other]) => nameOf(one).localeCompare(nameOf(other))).map(([action, number]) => {
      const share = number / num_requests;
      top += share;
      return block(colourOf(action), `${nameOf(action)}: ${percent(share)}`, x(sinceS), x(at_s), y(top), y(top - share));
    });
    return [block("var(--grid)", "other actions", x(sinceS), x(at_s), y(1), y(top)), ...blocks];
  });
}

// A line at each change of the policy, with its name if there is room before the next.
function markPolicies(points, { x, floor }) {
  const names = (point) => [...new Set(Object.values(point.policies))].join(", ");
  const changes = points.filter((point, index) => !index || names(point) !== names(points[index - 1]));
  return changes.flatMap(({ at_s }, index) => {
    const name = names(changes[index]);
    const room = x(changes[index + 1]?.at_s ?? Infinity) - x(at_s);
    return [svg("line", { class: "switch", x1: x(at_s), x2: x(at_s), y1: 2, y2: floor }), room > 7 * name.length && svg("text", { x: x(at_s) + 4, y: 11 }, name)];
  });
}

function drawActions(axis, { deciders, recent }) {
  const counts = new Map();
  for (const [action, number] of axis.points.flatMap((point) => point.actions)) {
    counts.set(nameOf(action), { action, number: number + (counts.get(nameOf(action))?.number ?? 0) });
  }
  const frequent = [...counts.values()].sort((one, other) => other.number - one.number).slice(0, SHOWN_ACTIONS);
  fill("#legend", frequent.map(({ action }) => swatch(colourOf(action), nameOf(action))));
  fill("#actions .figure", deciders.slice(0, 2).map(([name, number]) => small(`${percent(number / recent.num_requests)} by ${name}`)));
  chart("actions", [], percent, linear(1), { ...axis, roof: 16 }, (plot) => [...stackActions(axis.points, plot), ...markPolicies(axis.points, plot)]);
}

// A point has few labelled requests, so each includes those of the seconds before it.
function drawAccuracy(axis, { recent }, { num_labelled, num_wrong }) {
  const accuracy = (some) => {
    const sum = (name) => some.reduce((total, point) => total + point[name], 0);
    return 1 - sum("num_wrong") / sum("num_labelled");
  };
  const lately = (last) => accuracy(axis.points.filter(({ at_s }) => at_s <= last.at_s && at_s > last.at_s - RECENT_S));
  find("#correct").hidden = ![recent, ...axis.points].some((point) => point.num_labelled);
  figure("correct", num_labelled && percent(1 - num_wrong / num_labelled), `of ${plural(num_labelled, "labelled request")}`);
  chart("correct", [(point) => (point.num_labelled ? lately(point) : null)], percent, linear(1), axis);
}

function drawAttainment(axis) {
  const measured = ({ counts }) => shareOf(counts.num_on_time, counted(counts));
  const estimated = (name) => ({ counts }) => shareOf(counts[name], counts.num_estimated);
  fill("#attainment .figure", html("span", "legend soft",
    swatch("var(--accent)", "measured"), swatch("var(--split)", "server only, estimated"), swatch("var(--device)", "device only, estimated")));
  chart("attainment", [estimated("num_device_only"), estimated("num_server_only"), measured], percent, linear(1), axis);
}

function drawTimeline({ points: all, recent, devices }) {
  const span = Number(find("#span").value);
  const points = all.filter(({ at_s }) => at_s >= recent.at_s - span);
  const axis = { points, place: ({ at_s }) => at_s, gap: GAP_S, span, end: recent.at_s, left: 76 };
  find("#sampled").hidden = !devices.some((device) => device.is_idle);

  const lately = [recent, ...points.filter(({ at_s }) => at_s > recent.at_s - RECENT_S)];
  figure("load", short(lately.reduce((sum, point) => sum + point.rate_per_s, 0) / lately.length), "requests/s now");
  chart("load", [(point) => point.rate_per_s], short, linear(2), axis);

  const bandwidth = (point) => (point.uplink_bytes_per_s >= 1 ? point.uplink_bytes_per_s : null);
  const shadeOutages = ({ x, roof, floor }) => points.map((point, index) =>
    !bandwidth(point) && index && block("var(--bad-tint)", "link down", x(points[index - 1].at_s), x(point.at_s), roof, floor));
  figure("bandwidth", bandwidth(recent) ? rate(bandwidth(recent)) : devices.length && "down", devices.length > 1 ? "median now; red: outage" : "estimated now; red: outage");
  chart("bandwidth", [bandwidth], rate, logarithmic(125), axis, shadeOutages);

  drawActions(axis, snapshot);

  const [p50, p99] = [0, 1].map((index) => (point) => (point.latencies_s.length ? point.latencies_s[index] ?? Infinity : null));
  const labelSlo = ({ x, y }) => points.slice(-1).map(({ slo_s }) => svg("text", { x: x(recent.at_s), y: y(slo_s) - 4, "text-anchor": "end" }, `SLO ${exactTime(slo_s)}`));
  const [median] = chosenRange().latencies_s;
  figure("latency", median !== undefined && `p50 ${latencyText(median)}`, median !== undefined && "p99 is pale; top: no response");
  chart("latency", [p50, p99, (point) => point.slo_s], time, logarithmic(1), { ...axis, roof: 14, labels: [`${span / 60} min ago`, "now"] }, labelSlo);

  drawAccuracy(axis, snapshot, chosenRange());
  drawAttainment(axis);
}

function drawTraining({ training }) {
  const last = training?.rounds.at(-1);
  find("#training").hidden = !last;
  if (!last) return;
  const { job, rounds } = training;
  const latest = (name) => rounds.findLast((each) => each[name] !== null)?.[name] ?? null;
  const size = (bytes) => (bytes >= 1e6 ? `${short(bytes / 1e6)} MB` : `${short(bytes / 1e3)} kB`);
  const decider = { policy: "policy", adaptive: "adaptive heuristic", configuration: "configuration" }[last.tau_by] ?? "job";
  const hasChangedEpochs = rounds.some((each) => each.used_rounds !== 1);
  fill("#job", `${job.model}, rounds 1 to ${last.round}${hasChangedEpochs ? "" : ` of at most ${job.rounds}`}`);
  figure("loss", latest("test_loss")?.toFixed(3), `test; training ${price(last.loss)} (pale)`);
  figure("accuracy", latest("accuracy") !== null && percent(latest("accuracy")), "on held-out data");
  figure("tau", `${last.tau} steps`, `set by the ${decider}`);
  figure("traffic", size(last.up_bytes[0]), `sent; received ${size(last.down_bytes[0])} (pale)`);
  figure("serving", last.serving_s && time(last.serving_s), last.serving_s && "p95 on the slowest device");
  const axis = { points: rounds, place: ({ round }) => round, gap: 3, left: 54, span: last.round - 1 || 1, end: last.round, labels: ["round 1", last.round] };
  chart("loss", [(each) => each.test_loss, (each) => each.loss], short, linear(0.02), axis);
  chart("accuracy", [(each) => each.accuracy], percent, linear(1), axis);
  chart("tau", [(each) => each.tau], short, linear(2), axis);
  chart("traffic", [(each) => each.up_bytes[0], (each) => each.down_bytes[0]], size, linear(2000), axis);
  chart("serving", [(each) => each.serving_s], time, linear(0.002), axis);
}

// ---------------------------------------------------------------- lists

function drawRequests() {
  const filter = find("#filter").value;
  const rows = snapshot[filter].map((row) => {
    const result = html("span", row.status === "ok" ? "" : "bad", isAnswered(row) ? time(row.latency_s) : "failed");
    const button = html("button", "", small(clock(row.unix_s)), html("span", "", choice(row.choice), via(row)), result);
    button.value = row.number;
    button.ariaPressed = row.number === chosenNumber;
    button.onclick = () => explain(row.number).then(() => find("#why").scrollIntoView({ block: "nearest" }));
    return button;
  });
  const noMiss = chosenRange().counts.num_missed ? "The misses so far are still waiting, or were not reported one by one." : "No request has missed the SLO.";
  fill("#requests", rows.length ? rows : small(filter === "missed" ? noMiss : "None yet. To send some: drlctl infer FILE --rate 20"));
}

function drawRelease({ goals, rollout: { present: inUse, label, news, nodes, num_nodes, num_more_behind } }) {
  const rows = nodes.map(({ name, tier, release: { present: own, held = [] } }) => {
    const others = held.filter((number) => number !== own);
    const runs = html("span", own === inUse ? "" : "bad", own ? `runs release ${own}` : "has no release yet");
    return html("div", "event", small(tier), html("span", "", `${name} `, runs, others.length && ` and holds ${others.join(", ")}`));
  });
  fill("#release",
    html("p", "", html("b", "", `Release ${inUse} is in use `), small(label)), news && html("p", "", sentence(news)),
    goals.map((text) => html("p", "soft", sentence(text))), rows, num_nodes > nodes.length && small(`And ${num_nodes - nodes.length} more nodes, of which ${num_more_behind} are behind.`));
}

function drawEvents({ events }) {
  const rows = events.map(({ unix_s, text, details }) =>
    html("div", "event", small(clock(unix_s)), html("div", "", withCode(sentence(text)), details && html("p", "soft", withCode(endSentence(details))))));
  fill("#events", rows);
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

function observed({ nodes, links, arrival_rate_per_s, num_in_flight }, name) {
  const device = snapshot.devices.find((each) => each.name === name);
  const tiers = device ? tiersOf(device) : TIERS;
  const work = tiers.map((tier, index) => `${tier} ${nodes[index].reachable ? time(nodes[index].backlog_s) : "unreachable"}`);
  const uplink = nodes[1].reachable ? ` Uplink: ${rate(links[0].rate_bytes_per_s)}.` : "";
  return `Load: ${short(arrival_rate_per_s)} requests per second, and ${plural(num_in_flight, "other request")} in flight. Work ahead of it: ${work.join(", ")}.${uplink}`;
}

// Each step has a bar on the request's own time axis, which also shows the SLO.
function drawSteps(steps, { latency_s, deadline_s }) {
  const place = (seconds) => `${Math.min(seconds / latency_s, 1) * 100}%`;
  const lengthS = (step) => Math.max(0, step.ended_s - step.began_s);
  const hasSlo = deadline_s <= latency_s;
  const longest = hasSlo && steps.reduce((one, other) => (lengthS(other) > lengthS(one) ? other : one));
  return html("div", "steps", steps.map((step) => html("div", `step ${step.kind} ${step === longest ? "longest" : ""}`,
    html("div", "", endSentence(step.text)),
    html("div", "track",
      styled(html("i", ""), { start: place(step.began_s), share: place(lengthS(step)) }),
      hasSlo && Object.assign(styled(html("b", ""), { start: place(deadline_s) }), { title: `SLO ${exactTime(deadline_s)}` })),
    lengthS(step) ? html("div", "", time(lengthS(step))) : html("div", "soft", `at ${time(step.began_s)}`))),
  hasSlo && html("p", "soft", "The dashed line is the SLO. The longest step is in bold."));
}

function drawPredictions({ request, decider, chosen, parts_s, observation, candidates }) {
  // Predictions begin at the decision, so the measured times do too.
  const waitedS = observation.waited_s;
  const hasWaited = waitedS > NOTABLE_SHARE * request.deadline_s;
  const measuredS = Math.max(0, request.latency_s - (hasWaited ? waitedS : 0));
  const measuredPartsS = parts_s.with(0, Math.max(0, parts_s[0] - (request.latency_s - measuredS)));
  const further = (seconds) => `${hasWaited ? "+" : ""}${time(seconds)}`;
  const isPossible = (each) => !each.is_masked;
  const fullS = Math.max(measuredS, ...candidates.filter(isPossible).map((each) => Math.min(each.latency_s, request.deadline_s)));
  const row = (kind, ...cells) => html("div", `candidate ${kind}`, cells.map((cell) => html("div", "", cell)));
  const pill = (text) => [" ", html("span", "pill", text)];
  const predictions = (each) => [
    bar([0, ...each.parts_s], each.latency_s, fullS),
    html("span", waitedS + each.latency_s > request.deadline_s ? "bad" : "", further(each.latency_s)),
    `${(each.accuracy * 100).toFixed(1)}%`, price(each.cost), price(each.total),
    each.preference === null ? "–" : `${Math.round(each.preference * 100)}%`];
  const candidate = (each) => row(each.is_chosen ? "chosen" : "",
    present([each.is_chosen && "✓ ", choice(each.choice), each.is_failover && pill("failover")]),
    ...(isPossible(each) ? predictions(each) : [small("no prediction: unreachable, or not allowed")]));
  return [
    html("h3", "", hasWaited ? `The decision, after ${time(waitedS)} of waiting` : "The decision"),
    html("p", "soft", observed(observation, request.device)),
    decider.includes("drift") && candidates.findIndex((each) => each.is_chosen) > 0 && html("p", "soft", "This request probed an unused tier."),
    row("soft", "Predictions, by cost with penalties", "", hasWaited ? "further latency" : "latency", candidates[0]?.has_labels ? "accuracy" : "agrees with full model",
      "cost", "with penalties", "action probability"),
    ...candidates.map(candidate),
    !candidates.some((each) => each.is_chosen) && row("chosen", ["✓ ", choice(chosen)], small("no prediction")),
    row("happened", html("b", "", "Measured"), bar(measuredPartsS, measuredS, fullS),
      html("span", request.status === "ok" ? "" : "bad", isAnswered(request) ? further(measuredS) : "failed"), "", price(request.cost)),
    html("p", "legend soft", PARTS.map((part) => swatch(`var(--${part})`, part)))];
}

function drawExplanation(explanation) {
  const { request, release, decider, chosen, steps, observation } = explanation;
  const latency = time(request.latency_s);
  const result = { ok: `Completed in ${latency}`, late: `Completed late, in ${latency}` }[request.status] ?? `Failed after ${latency}`;
  fill("#why",
    html("p", "", html("b", request.status === "ok" ? "" : "bad", result), `; its SLO was ${exactTime(request.deadline_s)}. `,
      chosen && ["Decided by ", html("b", "", decider), "."]),
    html("p", "soft", `Request ${request.number} of ${request.device}, at ${clock(request.unix_s)}${release ? `, under release ${release}` : ""}.`),
    drawSteps(steps, request),
    observation && chosen && drawPredictions(explanation));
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
  fill("#subject", Object.entries(snapshot.recent.policies).map(([model, policy]) => `Model ${model}, policy ${policy}`).join(" · "));
  const trained = Object.entries(snapshot.trained_for).filter(([, parts]) => parts.length);
  fill("#trained", trained.map(([model, parts]) => `The policy of ${model} was trained for ${parts.join(" · ")}.`).join(" "));
  for (const drawPart of [drawState, drawTiles, drawRoutes, drawTopology, drawTimeline, drawTraining, drawRelease, drawEvents]) drawPart(snapshot);
  // The list stands still while somebody chooses from it.
  const isPointedAt = matchMedia("(hover: hover)").matches && find("#requests button:hover");
  if (!isPointedAt && !find("#requests :focus-visible")) drawRequests();
  if (chosenNumber === null && snapshot.latest.length) explain(snapshot.latest[0].number);
}

// A browser gives up on a stream after an HTTP error, as from a proxy whose controller restarts. So the page reconnects itself.
function connect() {
  const stream = new EventSource("events");
  let silence = setTimeout(reconnect, SILENCE_MS);
  function reconnect() {
    clearTimeout(silence);
    stream.close();
    drawOffline();
    setTimeout(connect, RETRY_MS);
  }
  stream.onerror = reconnect;
  stream.onmessage = ({ data }) => {
    clearTimeout(silence);
    silence = setTimeout(reconnect, SILENCE_MS);
    receive(data);
  };
}

function receive(data) {
  const wasOffline = document.body.classList.contains("offline");
  snapshot = JSON.parse(data);
  receivedUnixS = Date.now() / 1e3;
  snapshot.devices = snapshot.devices.map(({ report, ...rest }) => ({ ...report, ...rest }));
  // A controller that has restarted gives the same numbers to other requests.
  if (wasOffline) {
    chosenNumber &&= 0;
    drawRequests();
  }
  draw();
  dispatchEvent(new CustomEvent("snapshot", { detail: snapshot }));
}

connect();
find("#device").onchange = () => drawTopology(snapshot);
find("#span").onchange = () => snapshot && [drawTiles, drawTimeline].forEach((drawPart) => drawPart(snapshot));
find("#filter").onchange = () => snapshot && drawRequests();
addEventListener("resize", () => snapshot && [drawTimeline, drawTraining].forEach((drawPart) => drawPart(snapshot)));
