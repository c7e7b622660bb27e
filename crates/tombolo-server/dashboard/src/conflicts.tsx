// The page Conflicts: the keys that were written concurrently, for example on two sides of a
// network partition.
//
// An unresolved key keeps all its values until an operator chooses one. The page lists these keys
// first, and then the resolved conflicts from the conflict logs of the tables.

import { useCallback, useContext, useEffect, useState } from "preact/hooks";
import { get, post } from "./api";
import type { Live } from "./feed";
import { hex, plural, span } from "./format";
import type { Conflict, Conflicts as Listing, KeyEvent, Unresolved } from "./model";
import { Action, Permissions, Tag } from "./parts";

const LISTED = "100";

/** Lists the unresolved conflicts, and then the resolved ones. */
export function Conflicts({ live }: { live: Live }) {
  const [listing, setListing] = useState<Listing | null>(null);
  const [error, setError] = useState("");
  const load = useCallback(async () => {
    try {
      setListing(await get<Listing>("conflicts", { limit: LISTED }));
      setError("");
    } catch (problem) {
      setError((problem as Error).message);
    }
  }, []);
  // Request the list again only when the conflict log of some table has changed.
  const conflictLogs = [...live.tables.values()].map(({ conflict_log }) =>
    Object.values(conflict_log).join(),
  );
  useEffect(() => void load(), [conflictLogs.join(" ")]);
  if (error)
    return (
      <p role="alert" class="error">
        {error}
      </p>
    );
  if (!listing) return <p class="empty">Loading…</p>;
  const { unresolved } = listing;
  const decided = listing.conflicts.filter((one) => one.outcome !== "unresolved");
  // The conflict log also lists unresolved conflicts. Keep those that were resolved later.
  const settled = listing.conflicts.filter((one) => one.outcome === "unresolved" && one.settled);
  const now = live.status.now;
  return (
    <>
      <section>
        <h2>Unresolved conflicts</h2>
        {unresolved.length === 0 && <p class="empty">There are no unresolved conflicts.</p>}
        {unresolved.length > 0 && (
          <p class="empty">
            These keys got different values on different nodes at the same time, for example during
            a network partition. Each key keeps all its values until you choose one. Your choice is
            replicated to all nodes.
          </p>
        )}
        {unresolved.length > 0 && !live.user.permissions.includes("write") && (
          <p class="empty">The user {live.user.name} has no permission to resolve conflicts.</p>
        )}
        {unresolved.map((open) => (
          <Open key={`${open.table} ${open.key_base64}`} open={open} now={now} done={load} />
        ))}
        <More count={listing.unresolved_left_out} />
      </section>
      {settled.length > 0 && (
        <section>
          <h2>Resolved manually</h2>
          {settled.map((one) => (
            <Settled key={`${one.table} ${one.id}`} conflict={one} now={now} done={load} />
          ))}
        </section>
      )}
      <section>
        <h2>Resolved automatically</h2>
        {decided.length === 0 && (
          <p class="empty">This node's conflict log has no discarded values.</p>
        )}
        {decided.map((one) => (
          <Decided key={`${one.table} ${one.id}`} conflict={one} now={now} done={load} />
        ))}
        <More count={listing.conflicts_left_out} />
      </section>
    </>
  );
}

function More({ count }: { count: number }) {
  if (count === 0) return null;
  return <p class="empty">{plural(count, "more conflict")} not shown.</p>;
}

interface Done {
  now: number;
  done: () => Promise<void>;
}

function Open({ open, now, done }: Done & { open: Unresolved }) {
  const [value, setValue] = useState<string | null>(null);
  const mayWrite = useContext(Permissions).includes("write");
  const resolve = async (choice: object) => {
    await post("conflicts/resolve", { table: open.table, key_base64: open.key_base64, ...choice });
    await done();
  };
  return (
    <article class="conflict">
      <h3>
        {open.key_text}{" "}
        <small>
          in table {open.table}, unresolved for {span(now - open.since)}
        </small>
      </h3>
      <div class="sides">
        {open.siblings.map((sibling, at) => (
          <Side event={sibling} now={now}>
            <Action
              needs="write"
              run={() => resolve({ take: sibling.dot })}
              label={`Keep this value, write ${sibling.dot}`}
            >
              Keep this value
            </Action>{" "}
            {at === open.siblings.length - 1 && (
              <Tag tone="calm">newest: readers see this value</Tag>
            )}
          </Side>
        ))}
      </div>
      <div class="bar">
        {mayWrite && value === null && (
          <button type="button" onClick={() => setValue("")}>
            Write another value
          </button>
        )}
        {value !== null && (
          <>
            <input
              aria-label="New value"
              value={value}
              onInput={(event) => setValue(event.currentTarget.value)}
            />
            <Action needs="write" run={() => resolve({ value })}>
              Save
            </Action>
          </>
        )}
        <Action
          needs="write"
          danger
          run={() => resolve({ delete: true })}
          confirm={`Delete the key ${open.key_text} with all its values on all nodes?`}
        >
          Delete the key
        </Action>
      </div>
    </article>
  );
}

/** A formerly unresolved conflict that is now resolved, with the option to choose another value. */
function Settled({ conflict, now, done }: Done & { conflict: Conflict }) {
  const { table, key_base64, lost } = conflict;
  const write = async ({ value_base64 }: KeyEvent) => {
    const content = value_base64 === null ? { delete: true } : { value_base64 };
    await post("conflicts/resolve", { table, key_base64, ...content });
    await done();
  };
  return (
    <article class="conflict">
      <h3>
        {conflict.key_text}{" "}
        <small>
          in table {table}, resolved {span(now - conflict.settled!)} ago
        </small>
      </h3>
      <div class="sides">
        {lost.map((event) => (
          <Side event={event} now={now}>
            <Action
              needs="write"
              run={() => write(event)}
              confirm={
                event.value_base64 === null
                  ? `Delete the key ${conflict.key_text} on all nodes?`
                  : `Overwrite the current value of ${conflict.key_text} with this value on all nodes?`
              }
            >
              {event.value_base64 === null ? "Delete the key instead" : "Use this value instead"}
            </Action>
          </Side>
        ))}
      </div>
    </article>
  );
}

function Decided({ conflict, now, done }: Done & { conflict: Conflict }) {
  const { id, table, kept, lost } = conflict;
  const undo = async () => {
    await post("conflicts/undo", { id, table });
    await done();
  };
  return (
    <article class="conflict">
      <h3>
        {conflict.key_text}{" "}
        <small>
          in table {table}, resolved {span(now - conflict.at)} ago by the policy {conflict.policy}
        </small>
      </h3>
      <div class="sides">
        <Side event={kept} now={now}>
          <Tag tone="good">kept</Tag>
        </Side>
        {lost.map((event) => (
          <Side event={event} now={now}>
            <Tag tone="calm">discarded</Tag>
          </Side>
        ))}
      </div>
      <div class="bar">
        <Action needs="write" run={undo}>
          Undo
        </Action>
        <small>
          Undo restores what the merge discarded, unless the key has been written since.
        </small>
      </div>
    </article>
  );
}

/** One of the values in conflict. */
function Side(props: { event: KeyEvent | null; now: number; children: preact.ComponentChildren }) {
  const { event, now } = props;
  return (
    <div class="side">
      {event?.value != null ? (
        <pre>{hex(event.value, event.value_base64 ?? "") ?? event.value}</pre>
      ) : (
        <p class="empty">deleted</p>
      )}
      {event && (
        <small>
          written on {event.dot.replace(/:[^:]*$/, "")}, {span(now - event.written)} ago (write{" "}
          {event.dot})
        </small>
      )}
      <div>{props.children}</div>
    </div>
  );
}
