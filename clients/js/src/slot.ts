import type { IncomingMessage, ServerResponse } from "node:http";

export interface Exchange {
  incoming: IncomingMessage;
  outgoing: ServerResponse;
}

/**
 * Holds a request's concurrency slots until its handler is done. A disconnect does not stop a handler, so releasing
 * on every disconnect would allow unlimited parallel work. If the handler never ends its response, the slots expire.
 */
export class Slot {
  private state: "waiting" | "running" | "released" = "waiting";

  constructor({ incoming, outgoing }: Exchange, onRelease: () => void) {
    const { socket } = incoming;
    const bytesBefore = socket.bytesWritten;
    const release = () => {
      if (this.state === "released") return;
      this.state = "released";
      socket.off("close", onClose);
      onRelease();
    };
    const onClose = () => {
      // A WebSocket server writes its headers directly to the socket.
      const upgraded = "upgrade" in incoming && incoming.upgrade && socket.bytesWritten > bytesBefore;
      // A stream usually stops on a disconnect without calling `end`.
      if (this.state === "waiting" || outgoing.headersSent || upgraded) release();
    };

    outgoing.on("close", onClose);
    // A pipelined or upgraded response is not attached to the socket, and emits nothing when that closes.
    socket.on("close", onClose);
    // After a disconnect, no event reports these calls.
    for (const method of ["end", "destroy"] as const) {
      const original = outgoing[method];
      outgoing[method] = (...args: unknown[]) => {
        release();
        return Reflect.apply(original, outgoing, args);
      };
    }
    if (outgoing.writableEnded || outgoing.destroyed || socket.destroyed) release();
  }

  /** Passes the slots to the handler. Returns `false` if they are already released, so the handler must not run. */
  handOver(): boolean {
    if (this.state === "released") return false;
    this.state = "running";
    return true;
  }
}
