// The difference between two values, line by line.

const DIFFERENCE_LINES = 2000;
const DIFFERENCE_LINES_SHOWN = 10_000;
const CONTEXT_CHARACTERS = 80;  // how much of a very long line is shown before its first difference

function difference(before, after) {
  if (before === after) return make("p", { className: "muted", textContent: "No difference" });
  const forms = [before, after].map((value) => (value === null ? ["nothing", () => null] : formOf(value)));
  const [was, is] = forms.map(([, text]) => text()?.split("\n") ?? []);
  let [from, wasEnd, isEnd] = [0, was.length, is.length];
  while (from < Math.min(wasEnd, isEnd) && was[from] === is[from]) from++;
  while (wasEnd > from && isEnd > from && was[wasEnd - 1] === is[isEnd - 1]) { wasEnd--; isEnd--; }
  const [old, fresh] = [was.slice(from, wasEnd), is.slice(from, isEnd)];
  if (!old.length && !fresh.length) {
    const [[oldKind], [freshKind]] = forms;
    return make("p", { className: "muted", textContent: oldKind === freshKind ? "Only whitespace differs" : `It was ${oldKind}, and is ${freshKind}` });
  }
  const shown = make("pre", { tabIndex: 0 }), begin = Math.max(0, sameCharacters(old[0] || "", fresh[0] || "") - CONTEXT_CHARACTERS);
  let lines = 0;
  const put = (kind, sign, line, isFirst) => {
    if (lines++ < DIFFERENCE_LINES_SHOWN) shown.append(make(kind, { textContent: `${sign} ${partOf(line, isFirst ? begin : 0)}\n` }));
  };
  const common = old.length * fresh.length <= DIFFERENCE_LINES ** 2 ? longestCommon(old, fresh) : [];
  let [i, j] = [0, 0];
  for (const [atOld, atFresh] of [...common, [old.length, fresh.length]]) {
    for (; i < atOld; i++) put("del", "−", old[i], i === 0);
    for (; j < atFresh; j++) put("ins", "+", fresh[j], j === 0);
    if (i < old.length && j < fresh.length) { put("span", " ", old[i]); i++; j++; }
  }
  if (lines > DIFFERENCE_LINES_SHOWN) shown.append(`… and ${number.format(lines - DIFFERENCE_LINES_SHOWN)} more lines`);
  return shown;
}

// Returns the length of the common prefix of two strings.
function sameCharacters(one, other) {
  let count = 0;
  while (count < Math.min(one.length, other.length) && one[count] === other[count]) count++;
  return count;
}

// Shortens a very long line to the part that starts at `begin`.
function partOf(line, begin) {
  if (line.length <= VALUE_CHARACTERS) return line;
  const left = line.length - begin - VALUE_CHARACTERS;
  return `${begin ? "… " : ""}${line.slice(begin, begin + VALUE_CHARACTERS)}${left > 0 ? ` … and ${number.format(left)} more characters` : ""}`;
}

// Returns the longest common subsequence of two lists of lines, as pairs of positions.
function longestCommon(old, fresh) {
  const width = fresh.length + 1;
  const lengths = new Uint32Array((old.length + 1) * width);
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = fresh.length - 1; j >= 0; j--) {
      lengths[i * width + j] = old[i] === fresh[j] ? 1 + lengths[(i + 1) * width + j + 1] : Math.max(lengths[(i + 1) * width + j], lengths[i * width + j + 1]);
    }
  }
  const found = [];
  for (let i = 0, j = 0; i < old.length && j < fresh.length;) {
    if (old[i] === fresh[j]) found.push([i++, j++]);
    else if (lengths[(i + 1) * width + j] >= lengths[i * width + j + 1]) i++;
    else j++;
  }
  return found;
}
