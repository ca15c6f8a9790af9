// The entry point for runtimes that have only `fetch`. Nothing that it imports may need Node.js.

export type { Amounts, Attributes, CheckRequest, Decision, LimitState, RequestLimit, Usage } from "./api.js";
export { Client, type AcquireOptions, type CheckOptions, type ClientOptions, type ReserveOptions } from "./client.js";
export { TidegateError, type ErrorCode } from "./error.js";
export type { Problem } from "./problem.js";
export type { Reservation } from "./reservation.js";
export { TestClient, type RecordedCheck, type TestDenial } from "./testing.js";
export { NotAllowedError, type CheckResult, type OnFailure } from "./result.js";
