// Converts between keys and their displayed names. A key is held as a string with one character per byte. Different keys always get
// different names, and every name can be typed in.

const NAME_CHARACTERS = 300;
const UNSEEN = /[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2423\u2800]/u;  // includes ␣ and the blank Braille pattern
const ESCAPE = /(\\(?:x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4}|[\\tnr]))/;
const SHORT_ESCAPES = { "\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r" };
const RTL_WORD = String.raw`(?:[\p{L}&&[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]]\p{M}*)+`;
const RIGHT_TO_LEFT = new RegExp(`(${RTL_WORD}(?: ${RTL_WORD})*)`, "v");
const graphemes = new Intl.Segmenter();

function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return null;
  }
}

function hex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

function bytesOf(text) {
  let bytes = "";
  for (const byte of new TextEncoder().encode(text)) bytes += String.fromCharCode(byte);
  return bytes;
}

function escaped(character) {
  const code = character.codePointAt(0);
  const [letter, digits] = code < 0x80 ? ["x", 2] : code < 0x10000 ? ["u", 4] : ["U", 8];
  return SHORT_ESCAPES[character] || `\\${letter}${code.toString(16).padStart(digits, "0")}`;
}

function escapedText(text) {
  let name = "";
  for (const { segment } of graphemes.segment(text)) {
    const hasLookalike = segment !== segment.normalize();  // "e" with an accent looks like "é"
    for (const [at, character] of [...segment].entries()) {
      const isHidden = (character !== " " && UNSEEN.test(character)) || (hasLookalike && (at > 0 || character !== character.normalize()));
      name += isHidden || character === "\\" ? escaped(character) : character;
    }
  }
  return name;
}

function nameOf(bytes) {
  let [name, text] = ["", ""];
  for (let at = 0; at < bytes.length;) {
    const first = bytes.charCodeAt(at), size = first < 0xc0 ? 1 : first < 0xe0 ? 2 : first < 0xf0 ? 3 : 4;
    const character = first < 0x80 ? bytes[at] : textOf(bytes.slice(at, at + size));
    if (character === null) [name, text] = [`${name}${escapedText(text)}\\x${hex(bytes[at])}`, ""];
    else text += character;
    at += character === null ? 1 : size;
  }
  return (name + escapedText(text)).replace(/^ +| +$| {2,}/g, (spaces) => "␣".repeat(spaces.length));
}

// The inverse of `nameOf`. A backslash that begins no escape stands for itself.
function bytesOfName(name) {
  return name.split(ESCAPE).map((part, at) => {
    if (at % 2 === 0) return bytesOf(part.replaceAll("␣", " "));
    if (part.length === 2) return Object.keys(SHORT_ESCAPES).find((plain) => SHORT_ESCAPES[plain] === part);
    const character = String.fromCodePoint(Number.parseInt(part.slice(2), 16));
    return part[1] === "x" ? character : bytesOf(character);
  }).join("");
}

function checksumOf(bytes) {  // FNV-1a
  let sum = 0x811c9dc5;
  for (let at = 0; at < bytes.length; at++) sum = Math.imul(sum ^ bytes.charCodeAt(at), 0x01000193);
  return (sum >>> 0).toString(16).padStart(8, "0");
}

// Renders a key's name. The middle of a very long name is left out; once the key is opened, the search field has the whole name.
function nameView(bytes) {
  const name = nameOf(bytes), characters = [...name], kept = NAME_CHARACTERS / 6;
  const runs = (text) => text.split(RIGHT_TO_LEFT).map((part, at) => (at % 2 ? make("bdi", { dir: "rtl" }, part) : part));
  const parts = (text) => text.split(ESCAPE).flatMap((part, at) => (at % 2 ? make("span", { className: "escape" }, part) : runs(part)));
  // A name runs from left to right, except within the words of a right-to-left script. Otherwise different names could look alike.
  const view = (...children) => make("bdi", { className: "name" }, ...children);
  if (characters.length <= NAME_CHARACTERS) return view(...parts(name));
  const gap = make("i", { className: "escape" }, ` … ${bytes.length} bytes, checksum ${checksumOf(bytes)} … `);
  return view(...parts(characters.slice(0, kept).join("")), gap, ...parts(characters.slice(-kept).join("")));
}
