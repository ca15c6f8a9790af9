const POOL_WORDS = 512;

const pool = new BigUint64Array(POOL_WORDS);
let unused = 0;

/** Returns 16 unpredictable hex digits. One call to the system's generator serves many checks. */
export function randomId(): string {
  if (unused === 0) unused = crypto.getRandomValues(pool).length;
  return pool[--unused]!.toString(16).padStart(16, "0");
}
