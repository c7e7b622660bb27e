// The components that several pages share: buttons, tables, texts and coloured tags.

import { createContext, Fragment, type ComponentChildren } from "preact";
import { useContext, useEffect, useRef, useState } from "preact/hooks";
import type { Permission } from "./model";

/** What the user may do. */
export const Permissions = createContext<Permission[]>([]);

/** The width of an element, measured again whenever it changes. */
export function useWidth<E extends Element>() {
  const ref = useRef<E>(null);
  const [width, setWidth] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(entry?.contentRect.width ?? 0));
    if (ref.current) observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  return [ref, width] as const;
}

/**
 * A button that asks the node for something, and shows what it answers if it refuses. Users without
 * the permission do not see it.
 */
export function Action(props: {
  children: ComponentChildren;
  needs: Permission;
  run: () => Promise<unknown>;
  /** A question to confirm first. */
  confirm?: string;
  label?: string;
  danger?: boolean;
}) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const isAllowed = useContext(Permissions).includes(props.needs);
  const click = async () => {
    if (props.confirm && !window.confirm(props.confirm)) return;
    setBusy(true);
    setError("");
    try {
      await props.run();
    } catch (problem) {
      setError((problem as Error).message);
    }
    setBusy(false);
  };
  if (!isAllowed) return null;
  return (
    <span class="action">
      <button
        type="button"
        class={props.danger ? "danger" : ""}
        aria-label={props.label}
        disabled={busy}
        onClick={click}
      >
        {props.children}
      </button>
      {error && (
        <span role="alert" class="error">
          {error}
        </span>
      )}
    </span>
  );
}

export interface Row {
  key: string;
  cells: ComponentChildren[];
  /** A line above this row, which names the group that begins here. */
  heading?: ComponentChildren;
}

export interface Head {
  name: string;
  /** Explains the column when the pointer rests on its name. */
  hint?: string;
  /** True for a column of numbers, which is aligned to the right. */
  number?: boolean;
  /** Sorts by this column. */
  sort?: () => void;
  sorted?: boolean;
}

/**
 * A table. On a narrow screen each row becomes a card. The roles are written out, because browsers
 * forget those of a table that is displayed as something else.
 */
export function Grid(props: { label: string; heads: Head[]; rows: Row[] }) {
  const heads = props.heads.map((head) => (
    <th
      role="columnheader"
      scope="col"
      title={head.hint}
      class={head.number ? "number" : ""}
      aria-sort={head.sorted ? "descending" : undefined}
    >
      {head.sort ? (
        <button type="button" onClick={head.sort}>
          {head.name}
        </button>
      ) : (
        head.name
      )}
    </th>
  ));
  const cells = (row: Row) =>
    row.cells.map((cell, at) => (
      <td
        role="cell"
        data-label={props.heads[at]?.name}
        class={props.heads[at]?.number ? "number" : ""}
      >
        <div>{cell}</div>
      </td>
    ));
  return (
    <table role="table" aria-label={props.label}>
      <thead role="rowgroup">
        <tr role="row">{heads}</tr>
      </thead>
      <tbody role="rowgroup">
        {props.rows.map((row) => (
          <Fragment key={row.key}>
            {row.heading && (
              <tr role="row" class="heading">
                <th role="rowheader" colSpan={heads.length}>
                  {row.heading}
                </th>
              </tr>
            )}
            <tr role="row">{cells(row)}</tr>
          </Fragment>
        ))}
      </tbody>
    </table>
  );
}

/** Renders a message from the node, in which backticks enclose commands and settings. */
export function Text({ children }: { children: string }) {
  return <>{children.split("`").map((part, at) => (at % 2 ? <code>{part}</code> : part))}</>;
}

export type Tone = "good" | "busy" | "bad" | "calm";

/** A coloured label. The text must be sufficient without the colour. */
export function Tag(props: { tone: Tone; children: ComponentChildren }) {
  return <span class={`tag ${props.tone}`}>{props.children}</span>;
}
