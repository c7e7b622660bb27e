// Requests to the node's HTTP API under `/api/v1/`.

/** Sends a request to the node. If the node refuses it, throws an error with the node's message. */
async function request<T>(path: string, options?: RequestInit): Promise<T> {
  let response: Response;
  try {
    response = await fetch(path, options);
  } catch {
    const next = options
      ? "The change may or may not have been applied; check before you retry."
      : "Check that it is running, and try again.";
    throw new Error(`No response from the node. ${next}`);
  }
  const reply = await response.json().catch(() => null);
  if (!response.ok)
    throw new Error(reply?.error ?? `The request failed with HTTP status ${response.status}.`);
  return reply as T;
}

export function get<T>(path: string, query: Record<string, string | null> = {}): Promise<T> {
  const given = Object.entries(query).filter((pair): pair is [string, string] => pair[1] !== null);
  return request(`/api/v1/${path}?${new URLSearchParams(given)}`);
}

export function post(path: string, body: object = {}): Promise<unknown> {
  const headers = { "Content-Type": "application/json" };
  return request(`/api/v1/${path}`, { method: "POST", headers, body: JSON.stringify(body) });
}
