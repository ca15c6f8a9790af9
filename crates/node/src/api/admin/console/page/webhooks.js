// Webhook queues, shared by all nodes in a region.

import { duration, html, number, percent, sentence, sign } from "./dom.js";

const MAX_FAILURES = 5;

/** The section for `webhooks` of `/v1/status`. */
export function webhooksSection(senders) {
  const row = ({ sender, queue, fullness }) =>
    html(
      "tr",
      html("td", html("b", sender), html("div.small", queue ? `${percent(fullness, 1)} full` : "Redis is unreachable")),
      html("td.number", queue ? number(queue.waiting) : "–"),
      html("td.number", queue?.waiting ? duration(queue.oldest_ms) : "–"),
      html("td.number", queue ? number(queue.failed) : "–"),
    );
  const failure = ({ sender, id, reason, at_ms }) =>
    html(
      "li",
      sign("warn"),
      html("p", html("code", id), ` of ${sender} failed ${duration(Math.max(0, Date.now() - at_ms))} ago. `, sentence(reason)),
    );
  const failures = senders.flatMap(({ sender, queue }) => (queue?.failures ?? []).map((one) => ({ ...one, sender })));
  const newest = failures.sort((a, b) => b.at_ms - a.at_ms).slice(0, MAX_FAILURES);
  const head = ["Waiting", "Oldest", "Failed"].map((name) => html("th.number", name));
  return [
    html("header", html("h2", "Webhooks"), html("span.small", "in this region")),
    html("table", html("thead", html("tr", html("th", "Sender"), head)), html("tbody", senders.map(row))),
    newest.length > 0 && html("ul.signs.failures", newest.map(failure)),
  ];
}
