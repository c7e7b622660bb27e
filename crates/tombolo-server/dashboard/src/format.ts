// Formats numbers, times, sizes and lists for display.

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** Formats 1234567 as "1,234,567". */
export const count = (number: number) => whole.format(number);

/** Formats 1234567 as "1.23M", for charts and rates. */
export const compact = (number: number) => short.format(number);

export const plural = (number: number, thing: string) =>
  `${count(number)} ${thing}${number === 1 ? "" : "s"}`;

/** Sorts by name, with n2 before n10. */
export const byName = (one: { name: string }, other: { name: string }) =>
  one.name.localeCompare(other.name, "en", { numeric: true });

/** The address of a page of the dashboard, by its title. */
export const pageLink = (title: string) =>
  title === "Cluster" ? "#/" : `#/${title.toLowerCase().replace(" ", "-")}`;

/** Formats milliseconds in a unit that suits their size, as in "12 s" or "3 min". */
export function span(millis: number): string {
  const seconds = Math.max(0, millis) / 1000;
  if (seconds < 1) return `${Math.round(Math.max(0, millis))} ms`;
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return `${count(Math.floor(seconds / 86400))} days`;
}

/** Formats a short time in microseconds, such as the run time of a command or a round trip. */
export const trip = (micros: number) =>
  micros < 1_000
    ? `${Math.round(micros)} µs`
    : micros < 1_000_000
      ? `${(micros / 1000).toFixed(1)} ms`
      : `${(micros / 1e6).toFixed(1)} s`;

export function size(bytes: number): string {
  if (bytes < 1024) return plural(bytes, "byte");
  const units = ["KiB", "MiB", "GiB"];
  const step = Math.min(Math.floor(Math.log2(bytes) / 10), units.length);
  return `${(bytes / 1024 ** step).toFixed(1)} ${units[step - 1]}`;
}

/** Lists the first `most` names and counts the rest, as in "a, b and 3 more". */
export function some(names: string[], most = 5): string {
  const rest = names.length - most;
  return names.slice(0, most).join(", ") + (rest > 0 ? ` and ${rest} more` : "");
}

/** Returns a binary value in hexadecimal, or null if the value is text. */
export function hex(text: string, base64: string): string | null {
  // The node replaces what is not UTF-8. A value may also contain that character itself, and is
  // then shown in hexadecimal although it is text.
  if (!/[\ufffd\u0000-\u0008\u000e-\u001f]/.test(text.replace(/\ufffd$/, ""))) return null;
  const bytes = Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
}
