import type { IncomingMessage, ServerResponse } from "node:http";
import { isPromise } from "node:util/types";
import { slotWindowMs, type CheckResult } from "./result.js";
import { startTimeout } from "./timers.js";

const MAX_SILENCE_MS = 24 * 3600 * 1000;

export interface Exchange {
  incoming: IncomingMessage;
  outgoing: ServerResponse;
}

/**
 * Holds a request's concurrency slots until its handler has returned and its response or upgraded connection has ended.
 * A disconnect does not stop a handler, so releasing on every disconnect would allow unlimited parallel work.
 */
export class Slot {
  private state: "waiting" | "running" | "released" = "waiting";
  /** Whether the handler is done, judging by its response. A pending promise overrules it. */
  private seemsDone = false;
  private promises = 0;
  private awaitsResponse = false;
  private isClosed = false;
  private isComplete = false;
  private cancelTimeout = () => {};

  constructor(
    { incoming, outgoing }: Exchange,
    private readonly result: CheckResult,
  ) {
    const { socket } = incoming;
    const bytesBefore = socket.bytesWritten;
    const onClose = () => {
      if (this.isClosed || (outgoing.statusCode === 101 && !socket.destroyed)) return;
      this.isClosed = true;
      socket.off("close", onClose);
      // A WebSocket server writes its headers directly to the socket.
      const upgraded = "upgrade" in incoming && incoming.upgrade && socket.bytesWritten > bytesBefore;
      // A stream usually stops on a disconnect without calling `end`.
      if (outgoing.headersSent || upgraded) this.seemsDone = true;
      this.update();
    };

    if (outgoing.writableEnded || outgoing.destroyed || socket.destroyed) {
      this.release();
      return;
    }
    outgoing.on("close", onClose).on("finish", () => {
      // HTTP/2 also emits this event for a stream that was reset.
      this.isComplete = outgoing.writableEnded;
      onClose();
    });
    // A pipelined or upgraded response is not attached to the socket, and emits nothing when that closes.
    socket.on("close", onClose);
    // After a disconnect, no event reports these calls.
    for (const method of ["end", "destroy"] as const) {
      const original = outgoing[method];
      outgoing[method] = (...args: unknown[]) => {
        // Node.js destroys the pipelined responses of a closed connection, whose handlers still run.
        const isAbort = socket.destroyed && !this.isClosed && (args[0] as { code?: string })?.code === "ECONNRESET";
        if (!isAbort) this.seemsDone = true;
        this.update();
        return Reflect.apply(original, outgoing, args);
      };
    }
  }

  /** Passes the slots to the handler. Returns `false` if they are already released, so the handler must not run. */
  handOver(): boolean {
    if (this.state === "released") return false;
    this.state = "running";
    return true;
  }

  /** Calls a handler. If that returns a promise, the slots are held until it settles. */
  run<T>(handler: () => T): T {
    const returned = handler();
    if (!isPromise(returned)) return returned;
    const onSettled = () => {
      this.promises -= 1;
      this.seemsDone = true;
      this.update();
    };
    returned.then(onSettled, onSettled);
    this.promises += 1;
    this.update();
    return returned;
  }

  /** Notes that the handler's promise will settle only if the response completes. */
  awaitResponse(): void {
    this.awaitsResponse = true;
    this.update();
  }

  private update(): void {
    if (this.state === "waiting") return this.release();
    if (this.state === "released" || !this.isClosed) return;
    this.cancelTimeout();
    if (this.promises > 0 && (this.isComplete || !this.awaitsResponse)) return;
    if (this.seemsDone) return this.release();
    // The handler may have returned without ending its response, so the slots must not be renewed forever.
    this.cancelTimeout = startTimeout(Math.min(slotWindowMs(this.result), MAX_SILENCE_MS), () => this.release());
  }

  private release(): void {
    this.state = "released";
    this.cancelTimeout();
    void this.result.release();
  }
}
