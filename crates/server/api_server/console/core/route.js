// Addresses of pages. They are in the URL's fragment, so they can be shared, and keys do not reach a proxy's log.

/** @type {(page: string, params?: Record<string, string | null | undefined>) => string} */
export function href(page, params = {}) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(params)) if (value) query.set(name, value);
  return `#/${page}${query.size ? "?" : ""}${query.toString().replaceAll("%2F", "/")}`;
}

export function currentRoute() {
  const [page, ...query] = location.hash.slice(2).split("?");
  return { page: page || "overview", params: new URLSearchParams(query.join("?")) };
}
