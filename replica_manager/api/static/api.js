// Calls the REST API. The token is kept in session storage, which no other port or tab can read.

const TOKEN = "spare-token";
const TIMEOUT_MS = 8000;

/** The dashboard answered with an error. */
export class Refusal extends Error {
  constructor(status, { message, hint }) {
    super(hint ? `${message}; ${hint}` : message);
    this.status = status;
  }
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN);

// A character that is not valid in a header would make `fetch` fail as if the network were down.
export const keepToken = (token) => sessionStorage.setItem(TOKEN, encodeURIComponent(token.trim().slice(0, 300)));

/** Move a token from the URL's fragment into storage, so that it leaves the address bar. */
export function takeTokenFromUrl() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token === null) return;
  keepToken(token);
  history.replaceState(null, "", location.pathname);
}

/** GET `path`, or POST `body` to it. */
export async function call(path, body) {
  const response = await fetch(`api/v1/${path}`, {
    method: body ? "POST" : "GET",
    headers: { Authorization: `Bearer ${sessionStorage.getItem(TOKEN)}`, ...(body && { "Content-Type": "application/json" }) },
    body: body && JSON.stringify(body),
    credentials: "omit",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  const result = await response.json();
  if (!response.ok) throw new Refusal(response.status, result);
  return result;
}
