// A section on which one drops an image, and sees the response with its decision (api.py).
// Models choose some of the texts, so texts enter the page only as text nodes.

import { html } from "./elements.js";

const SHOWN_OBJECTS = 5;

const percent = (share) => `${(share * 100).toFixed(1)}%`;
const picker = Object.assign(html("input", ""), { type: "file", accept: "image/*" });
const models = Object.assign(html("select", ""), { ariaLabel: "Model", hidden: true });
const canvas = Object.assign(html("canvas", ""), { hidden: true });
const result = Object.assign(html("div", ""), { id: "response", role: "status" });
const command = html("code", "soft");
const section = Object.assign(
  html("section", "", html("div", "heading", html("h2", "", "Try an image"), models),
    html("div", "try", html("label", "drop", canvas, "Drop an image here, or choose one", picker), result), command),
  { id: "try" });
let latest = null;

const address = () => new URL(`v2/models/${encodeURIComponent(models.value)}/infer`, location.href);

function showCommand() {
  command.replaceChildren(`curl --data-binary @photo.jpg -H 'Content-Type: image/jpeg' ${address().origin}${address().pathname}`);
}

function shareRow({ name, probability }) {
  const meter = html("div", "meter");
  meter.style.setProperty("--share", `${probability * 100}%`);
  return html("div", "share", html("span", "", name), percent(probability), meter);
}

function decisionText({ model_version, parameters: how }) {
  const where = how.reused === "no" ? ["Computed on ", html("b", "", how.computed_on)] : [html("b", "", "Reused a cached response")];
  return html("div", "",
    html("p", "", where, ` in ${(how.latency_s * 1e3).toFixed(1)} ms`, how.emulated && ", with emulated speeds or links", "."),
    html("p", "soft", how.exact ? "Exact. " : `Not exact: ${how.produced_by}. `,
      how.decision && `Action ${how.decision}, chosen by the ${how.decided_by}. `,
      `${how.uplink_bytes.toLocaleString("en")} bytes left the device. Version ${model_version}.`));
}

const classColour = (number) => `hsl(${number * 137.5 + 36} 85% 50%)`;

function areaRow({ name, number, share }) {
  const row = shareRow({ name, probability: share });
  row.firstChild.prepend(Object.assign(html("span", "", "■ "), { style: `color: ${classColour(number)}` }));
  return row;
}

function drawMap(pen, scale, { outputs: [{ shape: [, height, width], data }], placement: at }) {
  const map = new OffscreenCanvas(width, height).getContext("2d");
  for (let start = 0, end = 1; start < data.length; end++) {
    if (end % width && data[end] === data[start]) continue;
    map.fillStyle = classColour(data[start]);
    map.fillRect(start % width, Math.floor(start / width), end - start, 1);
    start = end;
  }
  const [across, down] = [scale / at.scale_x, scale / at.scale_y];
  Object.assign(pen, { globalAlpha: 0.5, imageSmoothingEnabled: false });
  pen.drawImage(map.canvas, -at.offset_x * across, -at.offset_y * down, width * across, height * down);
}

async function drawImage(file, response) {
  const image = await createImageBitmap(file).catch(() => null);  // the device reads more formats than a browser
  canvas.hidden = !image;
  if (!image) return;
  const scale = 640 / Math.max(image.width, image.height);
  Object.assign(canvas, { width: image.width * scale, height: image.height * scale });
  const pen = Object.assign(canvas.getContext("2d"), { strokeStyle: "#e69f00", lineWidth: 4, font: "bold 24px system-ui" });
  pen.drawImage(image, 0, 0, canvas.width, canvas.height);
  if (response.areas) drawMap(pen, scale, response);
  for (const { name, corners } of [...response.objects ?? []].reverse()) {  // the most likely on top
    const [x1, y1, x2, y2] = corners.map((each) => each * scale);
    pen.strokeRect(x1, y1, x2 - x1, y2 - y1);
    pen.fillStyle = pen.strokeStyle;
    pen.fillRect(x1, y1, pen.measureText(name).width + 10, 30);
    pen.fillStyle = "black";
    pen.fillText(name, x1 + 5, y1 + 23);
  }
}

function describe(response) {
  const found = [...response.classes, ...response.objects.slice(0, SHOWN_OBJECTS)].map(shareRow);
  if (response.objects.length > SHOWN_OBJECTS) found.push(html("p", "soft", `And ${response.objects.length - SHOWN_OBJECTS} more.`));
  found.push(...(response.areas ?? []).slice(0, SHOWN_OBJECTS).map(areaRow));
  const outputs = (response.outputs ?? []).map(({ name, datatype, shape }) => html("p", "", `${name}: ${datatype}[${shape}]`));
  const shown = found.length || outputs.length ? [...found, ...outputs] : [html("p", "", "Nothing was found.")];
  return [html("div", "", shown), html("div", "", decisionText(response), response.notes.map((note) => html("p", "soft", `Note: ${note}.`)))];
}

async function send(file) {
  if (!file) return;
  latest = file;
  const response = await fetch(address(), { method: "POST", body: file })
    .then((reply) => reply.json())
    .catch(() => ({ error: "The device is not responding." }));
  if (file !== latest) return;
  await drawImage(file, response);
  result.replaceChildren(...(response.error ? [html("span", "bad", response.error)] : describe(response)));
}

async function listModels() {
  const names = await fetch("v2/models").then((reply) => reply.json()).then((body) => body.models).catch(() => null);
  if (!names) return setTimeout(listModels, 1000);  // the device is starting
  models.append(...names.map((name) => new Option(name)));
  models.hidden = names.length < 2;
  showCommand();
  (document.querySelector("#timeline") ?? document.querySelector("#notices")).after(section);
}

picker.onchange = () => send(picker.files[0]);
models.onchange = () => { showCommand(); send(latest); };
addEventListener("dragover", (event) => event.preventDefault());
addEventListener("drop", (event) => { event.preventDefault(); send(event.dataTransfer.files[0]); });
listModels();
