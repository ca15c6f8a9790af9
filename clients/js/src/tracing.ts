/** Where `@opentelemetry/api` 1.x keeps its state, so that all of its copies in a process share it. */
const API = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");

interface Span {
  spanContext(): { traceId: string; spanId: string; traceFlags: number };
}
type Globals = { [API]?: { context?: { active(): { getValue(key: symbol): Span | undefined } } } };

/** The `traceparent` of the application's active OpenTelemetry span, if it has one. */
export function activeTraceparent(): string | undefined {
  const span = (globalThis as Globals)[API]?.context?.active().getValue(SPAN)?.spanContext();
  // A tracer that is switched off makes spans whose IDs are all zeros.
  if (!span || !/[^0]/.test(span.traceId)) return undefined;
  return `00-${span.traceId}-${span.spanId}-0${span.traceFlags & 1}`.toLowerCase();
}
