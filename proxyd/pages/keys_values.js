// What a value is, and how it is shown.

const VALUE_CHARACTERS = 100_000;
const LAID_OUT_CHARACTERS = 10_000_000;  // JSON that would be longer is shown as it is
const PREVIEW_CHARACTERS = 200;

function plainTextOf(value) {  // null if it is binary
  const text = textOf(value);
  return text === null || /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
}

function field(bytes, wanted) {  // one of protobuf's, by its number
  for (let at = 0; at < bytes.length;) {
    const [tag, after] = variable(bytes, at);
    if ((tag & 7) === 2) {
      const [size, begin] = variable(bytes, after);
      if (tag >> 3 === wanted) return bytes.slice(begin, begin + size);
      at = begin + size;
    } else if ((tag & 7) === 0) [, at] = variable(bytes, after);
    else return "";
  }
  return "";
}

function variable(bytes, at) {
  let value = 0;
  for (let shift = 1; ; shift *= 128) {
    const byte = bytes.charCodeAt(at++);
    if (Number.isNaN(byte)) return [0, bytes.length];
    value += (byte & 127) * shift;
    if (byte < 128) return [value, at];
  }
}

function formOf(value) {  // its kind, and a function that returns all of it as it is shown
  if (value.startsWith("k8s\0")) {
    const [type, object] = [1, 2].map((wanted) => field(value.slice(4), wanted));
    const metadata = field(object, 1);
    const [version, kind, name, space] = [field(type, 1), field(type, 2), field(metadata, 1), field(metadata, 3)].map(nameOf);
    return [objectName(version, kind, space, name), () => dump(value)];
  }
  const text = plainTextOf(value);
  if (text === null) return ["bytes", () => dump(value)];
  if (/^\s*[[{]/.test(text)) {
    try {
      const data = JSON.parse(text), metadata = data.metadata || {};
      const kind = data.apiVersion && data.kind && metadata.name ? objectName(data.apiVersion, data.kind, metadata.namespace, metadata.name) : "JSON";
      return [kind, () => laidOut(text)];
    } catch { /* it only looks like it */ }
  }
  if (/^\s*[-+]?\d+(\.\d+)?([eE][-+]?\d+)?\s*$/.test(text)) return ["number", () => text];
  return [looksLikeYaml(text) ? "YAML" : "text", () => text];
}

function laidOut(json) {
  // Only the spaces between its tokens are others: JavaScript would round numbers, and drop a name that is there twice.
  let shown = "", line = "\n", last = "";
  for (const [token] of json.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s"[\]{},:]+/g)) {
    const isEnd = token === "]" || token === "}", isFirst = last === "[" || last === "{";
    if (isEnd) line = line.slice(0, -2);
    if (isEnd ? !isFirst : isFirst || last === ",") shown += line;
    shown += token === ":" ? ": " : token;
    if (token === "[" || token === "{") line += "  ";
    if (shown.length > LAID_OUT_CHARACTERS) return json;
    last = token;
  }
  return shown;
}

function objectName(version, kind, space, name) {
  return `Kubernetes: ${version} ${kind} ${space ? `${space}/` : ""}${name}`;
}

function looksLikeYaml(text) {  // by its first lines: names with colons, or a list
  const lines = text.slice(0, 2000).split("\n").filter((line) => /^[^\s#]/.test(line));
  return /\n./.test(text) && lines.every((line) => /^(---|- |["'\w][^:]*:( |\r?$))/.test(line)) && lines.some((line) => !line.startsWith("---"));
}

function dump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.slice(at, at + 16);
    lines.push(`${at.toString(16).padStart(8, "0")}  ${[...row].map(hex).join(" ").padEnd(48)} ${row.replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}

function valueView(value) {
  const text = formOf(value)[1]();
  const shown = make("pre", { tabIndex: 0, dir: "auto", textContent: text.slice(0, VALUE_CHARACTERS) });
  if (text.length <= VALUE_CHARACTERS) return shown;
  const all = button("Show all", () => { shown.textContent = text; rest.remove(); });
  const rest = make("p", { className: "muted" }, "This is only the beginning. ", all);
  return make("div", {}, shown, rest);
}

function previewOf(value) {
  const [kind] = formOf(value);
  if (kind.startsWith("Kubernetes")) return kind;
  if (kind === "bytes") return [...value.slice(0, PREVIEW_CHARACTERS / 4)].map(hex).join(" ");
  return textOf(value).slice(0, PREVIEW_CHARACTERS).replace(/[\s\p{Cc}]+/gu, " ");
}
