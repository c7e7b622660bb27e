// The page Data: searches the keys of a table with a Redis pattern. `record.tsx` shows one key.

import { useEffect, useState } from "preact/hooks";
import { get } from "./api";
import type { Live } from "./feed";
import { count, hex, plural, size } from "./format";
import type { Page, StoredRecord } from "./model";
import { Grid } from "./parts";
import { Detail, expiry, type } from "./record";

/** Number of keys that one request asks for, and that one page shows. */
const ASKED = 1_000;
const SHOWN = 50;

const { compare } = new Intl.Collator("en", { numeric: true });

/** Turns the search text into a Redis pattern. Plain text such as "ada" becomes "*ada*". */
const pattern = (text: string) => (/[*?[\\]/.test(text) ? text : `*${text}*`);

const numbered = (database?: number | null) => (database == null ? undefined : `DB ${database}`);

/** The page that searches the records of a table. */
export function Data({ live, query }: { live: Live; query: URLSearchParams }) {
  const tables = [...live.tables.keys()].sort();
  // Chosen once, so that the page does not jump when another table grows.
  const [largest] = useState(
    () => [...live.tables.values()].sort((one, other) => other.keys - one.keys)[0]?.name,
  );
  const table = query.get("table") ?? largest ?? "";
  const match = query.get("match") ?? "";
  const search = (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    const filter = { table: String(form.get("table")), match: String(form.get("match")) };
    location.hash = `#/data?${new URLSearchParams(filter)}`;
  };
  return (
    <section>
      <form class="bar" onSubmit={search} key={`${table} ${match}`}>
        <label>
          Table <input name="table" list="tables" defaultValue={table} required />
        </label>
        <datalist id="tables">
          {tables.map((name) => (
            <option value={name} label={numbered(live.tables.get(name)?.database)} />
          ))}
        </datalist>
        <label>
          Key <input type="search" name="match" defaultValue={match} placeholder="user:*" />
        </label>
        <button type="submit">Search</button>
      </form>
      {table && <Found key={`${table} ${match}`} table={table} match={match} live={live} />}
    </section>
  );
}

function Found({ table, match, live }: { table: string; match: string; live: Live }) {
  const { now } = live.status;
  const kind = live.tables.get(table)?.kind;
  const [first, setFirst] = useState(0);
  const [records, setRecords] = useState<StoredRecord[]>([]);
  const [searched, setSearched] = useState(0);
  const [next, setNext] = useState<string | null>(null);
  const [busy, setBusy] = useState(true);
  const [error, setError] = useState("");
  const [open, setOpen] = useState<StoredRecord | null>(null);
  const load = async (cursor: string | null) => {
    setBusy(true);
    try {
      const page = await get<Page>("records", {
        table,
        match: pattern(match),
        limit: `${ASKED}`,
        cursor,
      });
      setRecords((before) => {
        // A scan may return a key twice, so remove duplicates.
        const all = [...new Map([...before, ...page.records].map((one) => [one.id, one])).values()];
        return kind === "ordered_set" ? all : all.sort((one, other) => compare(one.key, other.key));
      });
      setSearched((before) => before + page.searched);
      setNext(page.next);
      setError("");
    } catch (problem) {
      setError((problem as Error).message);
    }
    setBusy(false);
  };
  useEffect(() => void load(null), []);
  const show = async (record: StoredRecord) => {
    try {
      setOpen(await get<StoredRecord>("record", { table, id: record.id }));
    } catch (problem) {
      setError((problem as Error).message);
    }
  };
  const changed = async (record: StoredRecord, isDeleted: boolean) => {
    if (isDeleted) {
      setRecords((all) => all.filter((one) => one.key_base64 !== record.key_base64));
      setFirst((at) => (at === records.length - 1 ? Math.max(0, at - SHOWN) : at));
      return setOpen(null);
    }
    const written = await get<StoredRecord>("record", { table, id: record.id });
    setRecords((all) => all.map((one) => (one.id === record.id ? written : one)));
    setOpen(written);
  };
  const heads = [
    { name: "Key" },
    { name: "Type" },
    { name: "Value" },
    { name: "Expires" },
    { name: "Size", number: true },
  ];
  const rows = records.slice(first, first + SHOWN).map((record) => ({
    key: record.id,
    cells: [
      <button type="button" class="plain" onClick={() => show(record)}>
        {record.key || "(empty key)"}
      </button>,
      type(record),
      <code>{(hex(record.value, record.value_base64) ?? record.value).slice(0, 120)}</code>,
      expiry(record, now),
      record.members === null ? size(record.bytes) : plural(record.members, "element"),
    ],
  }));
  return (
    <>
      <Grid label="Keys" heads={heads} rows={rows} />
      {error && (
        <p role="alert" class="error">
          {error}
        </p>
      )}
      <div class="bar">
        {records.length > SHOWN && (
          <>
            <button
              type="button"
              disabled={first === 0}
              onClick={() => setFirst(Math.max(0, first - SHOWN))}
            >
              Previous
            </button>
            <button
              type="button"
              disabled={first + SHOWN >= records.length}
              onClick={() => setFirst(first + SHOWN)}
            >
              Next
            </button>
            <span>
              {count(first + 1)} to {count(first + rows.length)}
            </span>
          </>
        )}
        <span class="empty" aria-live="polite">
          {busy
            ? "Searching…"
            : `${plural(records.length, "key")} found${next ? ` in the first ${count(searched)} records` : ""}.`}
        </span>
        {next && !busy && (
          <button type="button" onClick={() => load(next)}>
            Search further
          </button>
        )}
      </div>
      {open && (
        <Detail
          table={table}
          isBag={kind === "bag"}
          record={open}
          now={now}
          changed={(isDeleted) => changed(open, isDeleted)}
          close={() => setOpen(null)}
        />
      )}
    </>
  );
}
