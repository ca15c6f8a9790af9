import { delay, now } from "#clock";
import type { Amounts } from "../api.js";
import { TidegateError } from "../error.js";

const INTERVAL_MS = 10_000;

const CAUSES = {
  sent: "doubtful, because a node may have started them",
  keyed: "dropped, because they have an idempotency key",
  reserved: "dropped, because they are reservations",
  full: "dropped, because the memory for them is full",
  rejected: "dropped, because a node rejected their delivery",
  refused: "dropped, because their callers are blocked or out of quota",
  unconfirmed: "doubtful, because no node confirmed their delivery",
  closed: "dropped, because the client closed before a node was back",
};
export type Cause = keyof typeof CAUSES;
/** Unit names may come from a customer, and no node has validated them. */
const MAX_UNITS = 32;

/** Sums up the checks that failed open and may never be billed, and logs one line per cause and interval. */
export class Unbilled {
  private readonly byCause = new Map<Cause, { checks: number; cost: number; costs: Map<string, number> }>();
  private dueAt = Infinity;

  constructor(private readonly log: (error: TidegateError) => void) {}

  add(cause: Cause, check: string, count = 1): void {
    const { cost, costs }: Amounts = JSON.parse(check);
    const sum = this.byCause.get(cause) ?? { checks: 0, cost: 0, costs: new Map<string, number>() };
    this.byCause.set(cause, sum);
    sum.checks += count;
    sum.cost += count * (cost ?? 1);
    for (const [name, amount] of Object.entries(costs ?? {})) {
      const unit = sum.costs.has(name) || sum.costs.size < MAX_UNITS ? name : "(other)";
      sum.costs.set(unit, (sum.costs.get(unit) ?? 0) + count * amount);
    }
    // An edge runtime cancels the timer when its request ends.
    if (now() >= this.dueAt) return this.flush();
    if (this.dueAt < Infinity) return;
    this.dueAt = now() + INTERVAL_MS;
    void delay(INTERVAL_MS, { ref: false }).then(() => this.flush());
  }

  flush(): void {
    for (const [cause, { checks, cost, costs }] of this.byCause) {
      const units = JSON.stringify({ cost, ...(costs.size > 0 && { costs: Object.fromEntries(costs) }) });
      this.log(new TidegateError("unbilled", `checks that failed open are ${CAUSES[cause]}: ${checks}, with ${units}`));
    }
    this.byCause.clear();
    this.dueAt = Infinity;
  }
}
