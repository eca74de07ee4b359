// The controls above the dashboard's timeline, under `drlctl up` (drlctl/workflows/playground.py).

import { html } from "./elements.js";
import "./try.js";

const POLL_MS = 2000;
const LOADS = [["Off", 0], ...[2, 5, 20, 50, 100, 200].map((rate) => [`${rate}`, rate]), ["Scenario", null]];
const UPLINKS = [["Default", null], ...[100, 20, 5, 1, 0.1].map((mbit) => [`${mbit}`, mbit * 125e3]), ["Cut", 0]];
const BASELINES = [["Device only", "device-only"], ["Server only", "edge-only"]];

const policy = Object.assign(html("select", ""), { ariaLabel: "Policy" });
const ownPolicy = Object.assign(html("button", "", "drlctl"), { name: "policy", onclick: () => change({ policy: ownPolicy.value }) });
const message = Object.assign(html("span", "bad"), { role: "alert" });
const group = (title, ...children) => html("fieldset", "", html("legend", "soft", title), ...children);
const buttons = (name, choices) => choices.map(([text, value]) =>
  Object.assign(html("button", "", text), { name, value: `${value}`, onclick: () => change({ [name]: value }) }));
const panel = Object.assign(
  html("div", "",
    group("Send load, requests/s", buttons("rate_per_s", LOADS)),
    group("Emulate the uplink, Mbit/s", buttons("uplink_bytes_per_s", UPLINKS)),
    group("Switch the policy", ownPolicy, buttons("policy", BASELINES), policy), message),
  { id: "controls" });
let inUse = "";
let shownRollout = "";

function showPolicy() {
  policy.value = inUse;
  for (const button of panel.querySelectorAll("[name=policy]")) button.ariaPressed = button.value === inUse;
}

// Sends the changes and shows the settings. Returns the text of an error, or "".
async function send(changes) {
  try {
    const response = await fetch(`controls?${new URLSearchParams(changes)}`, { method: "POST" });
    if (!response.ok) return await response.text();
    const settings = await response.json();
    for (const button of panel.querySelectorAll("button:not([name=policy])")) button.ariaPressed = button.value === `${settings[button.name]}`;
    if (!policy.length) {
      policy.append(...settings.policies.map((name) => new Option(name)));
      ownPolicy.value = settings.own_policy;
      showPolicy();
    }
    return "";
  } catch {
    return "The device is not responding.";
  }
}

async function change(changes) {
  message.textContent = await send(changes);
  if (message.textContent) showPolicy();
}

// Another tab may change the settings.
const poll = () => send({}).then(() => setTimeout(poll, POLL_MS));

// After each rollout, also a failed one, the menu shows the policy in use.
addEventListener("snapshot", ({ detail: { recent: { policies }, rollout } }) => {
  const ended = `${rollout.present} ${rollout.news}`;
  if (rollout.candidate || ended === shownRollout) return;
  shownRollout = ended;
  [inUse] = Object.values(policies);
  showPolicy();
});
policy.onchange = () => change({ policy: policy.value });
document.querySelector("#timeline").prepend(panel);
poll();
