export type { Attributes, Decision, LimitState } from "./api.js";
export { Client, type CheckOptions, type CheckResult, type ClientOptions, type OnFailure } from "./client.js";
export { TidegateError, type ErrorCode } from "./error.js";
export type { RateLimitInfo } from "./limiter.js";
export { rateLimit, type RateLimitOptions } from "./middleware.js";
export { TidegateStore, type StoreOptions } from "./store.js";
