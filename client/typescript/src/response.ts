/** Metadata from the response headers. */
export interface ResponseInfo {
  /** The servers log slow and failed requests with this id. */
  requestId: string;
  /** Whether an earlier request with this key decided the outcome. That can be an attempt of the same call. */
  replayed: boolean;
  /** Save it with order numbers and versions, and send it back with them. A restored cluster reuses them. */
  clusterId?: string;
  /** The stock's ETag, for `ifMatch` and `ifNoneMatch`. */
  etag?: string;
  /** With names in lower case. */
  headers: Record<string, string>;
}

// A bundle may contain several copies of this package. They share the map, so that each knows the results of the others.
const shared = globalThis as { [name: symbol]: WeakMap<object, ResponseInfo> | undefined };
const infos = (shared[Symbol.for("stock-bazaar.responses")] ??= new WeakMap());

/** Describes the response that returned this result or list item. */
export function responseInfo(result: object): ResponseInfo {
  const info = infos.get(result);
  if (!info) throw new TypeError("expected the result of a call, not a copy or part of it");
  return info;
}

export function infoOf(requestId: string, headers: Record<string, string> = {}): ResponseInfo {
  const replayed = headers["idempotency-replayed"] === "true";
  const { "x-cluster-id": clusterId, etag } = headers;
  // JSON drops a field that is undefined, so a stored copy would differ.
  return { requestId, replayed, ...(clusterId && { clusterId }), ...(etag && { etag }), headers };
}

export function withInfo<T extends object>(data: T, info: ResponseInfo): T {
  infos.set(data, info);
  if (Array.isArray(data)) for (const item of data) infos.set(item, info);
  return data;
}
