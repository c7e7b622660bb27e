// The dialog that shows one key of the page Data: its value, or the elements of its collection.

import { useEffect, useRef, useState } from "preact/hooks";
import { get, post } from "./api";
import { count, hex, plural, size, span } from "./format";
import type { Cell, MembersPage, StoredRecord } from "./model";
import { Action, Grid } from "./parts";

export const type = (record: StoredRecord) => record.type ?? "string";

export const expiry = (record: StoredRecord, now: number) =>
  record.expires === null ? "never" : `in ${span(record.expires - now)}`;

const isCut = (base64: string, bytes: number) => atob(base64).length < bytes;

/**
 * True if the value can be edited in a text field without damage. For example, a text field would
 * change carriage returns.
 */
const isEditable = (record: StoredRecord) =>
  record.members === null &&
  !isCut(record.value_base64, record.bytes) &&
  !/[\ufffd\r\u0000-\u0008\u000e-\u001f]/.test(record.value);

/** A key in a dialog, with buttons for those who may change it. */
export function Detail(props: {
  table: string;
  isBag: boolean;
  record: StoredRecord;
  now: number;
  changed: (isDeleted: boolean) => Promise<void>;
  close: () => void;
}) {
  const { table, isBag, record, now, changed } = props;
  const dialog = useRef<HTMLDialogElement>(null);
  const [draft, setDraft] = useState<string | null>(null);
  useEffect(() => dialog.current?.showModal(), []);
  const key = { table, key_base64: record.key_base64 };
  const save = async () => {
    await post("records/set", { ...key, value: draft, keep_ttl: true });
    await changed(false);
    setDraft(null);
  };
  const remove = async () => {
    await post("records/delete", key);
    await changed(true);
  };
  const cut = isCut(record.value_base64, record.bytes);
  const bytes = hex(record.value, record.value_base64);
  return (
    <dialog ref={dialog} onClose={props.close} aria-label="Key details">
      <h2>{record.key}</h2>
      <p>
        {type(record)}, {cut && record.members !== null && "about "}
        {size(record.bytes)}, expires: {expiry(record, now)}
        {cut && record.members === null && ". The value is too long to show in full."}
      </p>
      {record.members !== null ? (
        <Members name={key} />
      ) : draft !== null ? (
        <textarea
          aria-label="Value"
          rows={10}
          value={draft}
          onInput={(event) => setDraft(event.currentTarget.value)}
        />
      ) : (
        <pre>{(record.type === "json" ? null : bytes) ?? indented(record.value)}</pre>
      )}
      <form method="dialog" class="bar">
        <button>Close</button>
        {draft !== null && (
          <Action needs="set" run={save}>
            Save
          </Action>
        )}
        {draft === null && !isBag && isEditable(record) && (
          <Action needs="set" run={async () => setDraft(record.value)}>
            Edit
          </Action>
        )}
        <Action
          needs="delete"
          danger
          run={remove}
          confirm={`Delete the key ${record.key}${isBag ? " with all its values" : ""} on all nodes?`}
        >
          Delete
        </Action>
      </form>
    </dialog>
  );
}

const shown = ({ text, base64, bytes }: Cell) =>
  (hex(text, base64) ?? text) + (isCut(base64, bytes) ? `… (${size(bytes)})` : "");

/** The names and values of an entry of a stream, one pair a line. */
const pairs = (cells: Cell[]) =>
  cells.map((cell, at) => shown(cell) + (at % 2 ? "\n" : ": ")).join("");

/** A collection as a table with pages. */
function Members({ name }: { name: { table: string; key_base64: string } }) {
  // The cursors of the pages up to the one that is shown.
  const [cursors, setCursors] = useState<string[]>([]);
  const [page, setPage] = useState<MembersPage | null>(null);
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const turn = async (to: string[]) => {
    setBusy(true);
    try {
      setPage(await get<MembersPage>("record/members", { ...name, cursor: to.at(-1) ?? null }));
      setCursors(to);
      setError("");
    } catch (problem) {
      setError((problem as Error).message);
    }
    setBusy(false);
  };
  useEffect(() => void turn([]), []);
  const problem = error && (
    <p role="alert" class="error">
      {error}
    </p>
  );
  if (!page) return problem || <p class="empty">Loading…</p>;
  const { columns, next } = page;
  const texts = (row: Cell[]) =>
    columns[1] === "fields" ? [shown(row[0]!), pairs(row.slice(1))] : row.map(shown);
  const rows = page.rows.map((row, at) => ({
    key: `${at}`,
    cells: texts(row).map((text) => <code>{text}</code>),
  }));
  return (
    <>
      <div class="members" key={cursors.length}>
        <Grid label="Elements" heads={columns.map((name) => ({ name }))} rows={rows} />
      </div>
      <div class="bar">
        <button
          type="button"
          disabled={busy || cursors.length === 0}
          onClick={() => turn(cursors.slice(0, -1))}
        >
          Previous
        </button>
        <button
          type="button"
          disabled={busy || next === null}
          onClick={() => turn([...cursors, next!])}
        >
          Next
        </button>
        <span class="empty">
          Page {count(cursors.length + 1)}, {plural(page.members, "element")} in total
        </span>
      </div>
      {problem}
    </>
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
