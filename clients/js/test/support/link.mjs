import { once } from "node:events";
import net from "node:net";
import { temporaryDirectory } from "./node.mjs";

/** Starts a link to a node. `set` makes it `up`, `down`, or one that `loses` responses. */
export async function startLink(t, nodeUrl) {
  // While the link is down, another test could take a TCP port.
  const path = `${temporaryDirectory(t)}/link`;
  const sockets = new Set();
  let state = "down";
  const server = net.createServer((near) => {
    const far = net.connect(Number(new URL(nodeUrl).port), "127.0.0.1");
    sockets.add(near);
    near.pipe(far);
    far.on("data", (data) => (state === "loses" ? near.destroy() : near.write(data)));
    far.on("error", () => {}).on("close", () => near.destroy());
    near.on("error", () => {}).on("close", () => sockets.delete(near) && far.destroy());
  });

  async function set(next) {
    const wasDown = state === "down";
    state = next;
    if (wasDown && next !== "down") await once(server.listen(path), "listening");
    if (!wasDown && next === "down") {
      const closed = once(server.close(), "close");
      for (const socket of sockets) socket.destroy();
      await closed;
    }
  }
  await set("up");
  t.after(() => set("down"));
  return { url: `unix:${path}`, set };
}
