import { setTimeout as sleep } from "node:timers/promises";

const ANSWER_TOKENS = 750;

/** Each word is one token. */
export const countTokens = (text) => String(text).match(/\S+/g)?.length ?? 0;

/** A stand-in for a language model, which repeats the words of the prompt. */
export async function* generate(prompt, maxTokens) {
  const words = String(prompt).match(/\S+/g) ?? ["Hello"];
  for (let count = 0; count < Math.min(maxTokens, ANSWER_TOKENS); count++) {
    if (count % 25 === 0) await sleep(10);
    yield `${words[count % words.length]} `;
  }
}
