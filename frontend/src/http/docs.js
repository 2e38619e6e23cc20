// Starts Swagger UI, in place of its own swagger-initializer.js.

const STREAM_MS = 3000;

/**
 * Swagger UI shows a response only when it has ended, so a stream is ended after a few seconds.
 *
 * @param {string} url
 * @param {RequestInit} options
 */
async function fetchBriefly(url, options) {
  const response = await fetch(url, options);
  if (!response.body || !response.headers.get("Content-Type")?.startsWith("text/event-stream")) return response;
  const note = `: this page stops reading after ${STREAM_MS / 1000} seconds; use curl -N to follow the stream\n`;
  const ending = new TransformStream({
    start(stream) {
      stream.enqueue(new TextEncoder().encode(note));
      setTimeout(() => stream.terminate(), STREAM_MS);
    },
  });
  return new Response(response.body.pipeThrough(ending), response);
}

window.onload = () => {
  const page = /** @type {typeof window & { SwaggerUIBundle(settings: object): unknown, ui: unknown }} */ (window);
  page.ui = page.SwaggerUIBundle({
    dom_id: "#swagger-ui",
    url: "/openapi.json",
    deepLinking: true,
    // By default, Swagger UI would send the description to an external service.
    validatorUrl: "none",
    requestInterceptor: (/** @type {object} */ request) => Object.assign(request, { userFetch: fetchBriefly }),
  });
};
