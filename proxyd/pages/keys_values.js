// Recognizes the format of a value, and renders the value.

const VALUE_CHARACTERS = 100_000;
const LAID_OUT_CHARACTERS = 10_000_000;  // if pretty-printed JSON would be longer, it is shown unformatted
const PREVIEW_CHARACTERS = 200;

// Returns a value as text, or null if it is binary.
function plainTextOf(value) {
  const text = textOf(value);
  return text === null || /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
}

// Returns the length-delimited field with the number `wanted` from a protobuf message, or an empty string.
function field(bytes, wanted) {
  for (let at = 0; at < bytes.length;) {
    const [tag, after] = varint(bytes, at);
    if ((tag & 7) === 2) {
      const [size, begin] = varint(bytes, after);
      if (tag >> 3 === wanted) return bytes.slice(begin, begin + size);
      at = begin + size;
    } else if ((tag & 7) === 0) [, at] = varint(bytes, after);
    else return "";
  }
  return "";
}

// Decodes the protobuf varint that starts at `at`. Returns its value and the position after it.
function varint(bytes, at) {
  let value = 0;
  for (let shift = 1; ; shift *= 128) {
    const byte = bytes.charCodeAt(at++);
    if (Number.isNaN(byte)) return [0, bytes.length];
    value += (byte & 127) * shift;
    if (byte < 128) return [value, at];
  }
}

// Returns the name of the value's format, and a function that returns the whole value as display text.
function formOf(value) {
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
    } catch { /* the value only looks like JSON */ }
  }
  if (/^\s*[-+]?\d+(\.\d+)?([eE][-+]?\d+)?\s*$/.test(text)) return ["number", () => text];
  return [looksLikeYaml(text) ? "YAML" : "text", () => text];
}

function laidOut(json) {
  // Change only the whitespace between tokens. Parsing and serializing would round numbers, and drop duplicate names.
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

// Guesses from the first lines: they must be names with colons, or list items.
function looksLikeYaml(text) {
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
