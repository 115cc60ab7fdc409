// Commands that operators copy. Every name stays one argument, as in
// outrider/base/shell_commands.py.

const UNPRINTABLE = /(?! )[\p{C}\p{Z}]/u;
const SHORT_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

const bytes = (character) => [...new TextEncoder().encode(character)].map((byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");

function quote(word) {
  if (/^[\w@%+=:,./-]+$/.test(word)) return word;
  if (!UNPRINTABLE.test(word) && !/`| {2}/.test(word)) return `'${word.replaceAll("'", `'"'"'`)}'`;
  const special = word.includes("  ") ? "\\'` " : "\\'`";
  return `$'${[...word].map((character) => (special.includes(character) || UNPRINTABLE.test(character) ? SHORT_ESCAPES[character] ?? bytes(character) : character)).join("")}'`;
}

/** A command with NODE, GPU, PCI, NIC, MOUNT and JOB replaced. A name that another program would take for an option keeps its placeholder. */
export const fillIn = (template, names) => template.replace(/\b(?:NODE|GPU|PCI|NIC|MOUNT|JOB)\b/g, (place) => {
  const name = names[place.toLowerCase()];
  if (name === undefined || name === null) return place;
  if (!String(name).startsWith("-")) return quote(String(name));
  return /^outrider \w+ \w+$/.test(template) ? `-- ${quote(String(name))}` : place;
});
