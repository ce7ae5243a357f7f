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

export const currentToken = () => sessionStorage.getItem(TOKEN);
export const hasToken = () => currentToken() !== null;
export const keepToken = (token) => sessionStorage.setItem(TOKEN, token);
export const forgetToken = () => sessionStorage.removeItem(TOKEN);

/** Return the token in a login link, or else the text itself. */
export function tokenIn(text) {
  const token = new URLSearchParams(text.split("#")[1]).get("token") ?? text;
  // A character that is not valid in a header would make `fetch` fail as if the network were down.
  return encodeURIComponent(token.trim()).slice(0, 300);
}

/** Return the token in the URL's fragment, or null, and remove it from the address bar. */
export function takeTokenFromUrl() {
  if (!new URLSearchParams(location.hash.slice(1)).has("token")) return null;
  const token = tokenIn(location.hash);
  history.replaceState(null, "", location.pathname);
  return token;
}

/** GET `path`, or POST `body` to it. */
export async function call(path, body, token = currentToken()) {
  const response = await fetch(`api/v1/${path}`, {
    method: body ? "POST" : "GET",
    headers: { Authorization: `Bearer ${token}`, ...(body && { "Content-Type": "application/json" }) },
    body: body && JSON.stringify(body),
    credentials: "omit",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  const result = await response.json();
  if (!response.ok) throw new Refusal(response.status, result);
  return result;
}
