import { useEffect, useRef, useState } from "preact/hooks";
import { get } from "./api";
import type { Live } from "./feed";
import { count, hex, plural, size, span } from "./format";
import type { Page, StoredRecord } from "./model";
import { Grid } from "./parts";

/** A Redis pattern for what somebody typed: text without special characters is found anywhere. */
const pattern = (text: string) => (/[*?[\\]/.test(text) ? text : `*${text}*`);

/** The page that searches the records of a table. */
export function Data({ live, query }: { live: Live; query: URLSearchParams }) {
  const tables = [...live.tables.keys()].sort();
  const table = query.get("table") ?? tables[0] ?? "";
  const match = query.get("match") ?? "";
  const search = (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    const asked = { table: String(form.get("table")), match: String(form.get("match")) };
    location.hash = `#/data?${new URLSearchParams(asked)}`;
  };
  return (
    <section>
      <form class="bar" onSubmit={search} key={`${table} ${match}`}>
        <label>
          Table <input name="table" list="tables" defaultValue={table} required />
        </label>
        <datalist id="tables">
          {tables.map((name) => (
            <option value={name} />
          ))}
        </datalist>
        <label>
          Key <input type="search" name="match" defaultValue={match} placeholder="user:*" />
        </label>
        <button type="submit">Search</button>
      </form>
      {table && (
        <Found key={`${table} ${match}`} table={table} match={match} now={live.status.now} />
      )}
    </section>
  );
}

function Found({ table, match, now }: { table: string; match: string; now: number }) {
  const [records, setRecords] = useState<StoredRecord[]>([]);
  const [searched, setSearched] = useState(0);
  const [next, setNext] = useState<string | null>(null);
  const [busy, setBusy] = useState(true);
  const [error, setError] = useState("");
  const [open, setOpen] = useState<StoredRecord | null>(null);
  const load = async (cursor: string | null) => {
    setBusy(true);
    try {
      const page = await get<Page>("records", { table, match: pattern(match), cursor });
      setRecords((before) => [...before, ...page.records]);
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
  const heads = [
    { name: "Key" },
    { name: "Type" },
    { name: "Value" },
    { name: "Expires" },
    { name: "Size", number: true },
  ];
  const rows = records.map((record) => ({
    key: record.id,
    cells: [
      <button type="button" class="plain" onClick={() => show(record)}>
        {record.key || "(empty key)"}
      </button>,
      type(record),
      <code>{(hex(record.value, record.value_base64) ?? record.value).slice(0, 120)}</code>,
      expiry(record, now),
      size(record.bytes),
    ],
  }));
  return (
    <>
      <Grid label="Records" heads={heads} rows={rows} />
      {error && (
        <p role="alert" class="error">
          {error}
        </p>
      )}
      <p class="empty" aria-live="polite">
        {busy
          ? "Searching…"
          : `${plural(records.length, "record")} found, ${count(searched)} searched.`}
      </p>
      {next && !busy && (
        <button type="button" onClick={() => load(next)}>
          Search on
        </button>
      )}
      {open && <Detail record={open} now={now} close={() => setOpen(null)} />}
    </>
  );
}

const type = (record: StoredRecord) => record.type ?? "string";

const expiry = (record: StoredRecord, now: number) =>
  record.expires === null ? "never" : `in ${span(record.expires - now)}`;

/** A whole record in a dialog. */
function Detail(props: { record: StoredRecord; now: number; close: () => void }) {
  const { record, now, close } = props;
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => dialog.current?.showModal(), []);
  return (
    <dialog ref={dialog} onClose={close} aria-label="Record">
      <h2>{record.key}</h2>
      <p>
        {type(record)}, {size(record.bytes)}, expires: {expiry(record, now)}
      </p>
      <pre>{hex(record.value, record.value_base64) ?? indented(record.value)}</pre>
      <form method="dialog">
        <button>Close</button>
      </form>
    </dialog>
  );
}

/** JSON with line breaks, and any other text as it is. */
function indented(text: string): string {
  // JavaScript would round a long number.
  if (!/^\s*[[{]/.test(text) || /\d{16}/.test(text)) return text;
  try {
    return JSON.stringify(JSON.parse(text), null, 2);
  } catch {
    return text;
  }
}
