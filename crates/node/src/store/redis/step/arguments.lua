-- One command: the Lua translation of `step` in crates/core/src/store/step.rs. A differential test compares the two.
-- protocol.rs joins the files of this folder to one script, and writes the constants in capitals before it.
--
-- KEYS   the marker, the list of hashes, the idempotency record of a command that has an idempotency key, the hash of
--        each distinct record, and perhaps the clock
-- ARGV   one list in MessagePack, which Redis and the node handle faster than one argument for each number:
--        {the server's replication ID or '', the node's name, the newest epoch that it has seen, its answered calls in
--        that epoch, once, operations …}
--
-- once       0, or {ms to keep the answer, fingerprint, nonce, whether a refusal is kept, answer to keep, progress}
-- progress   {} or {used, kept, whether final, writer}, and perhaps the used and kept that must be stored
-- operation  {index into KEYS, work, label, expires, caller, quantity, amount, not_before, not_after, max_used, enforce,
--            refused}, and unless it is a COUNT without a hold: basis, its parameters, perhaps hold terms
-- merge      {index into KEYS, MERGE, label, expires, caller, quantity, entries}, and of a bucket or a log: basis, its
--            parameters, perhaps the sender's level
--
-- A label is the number of a window. The amount is a cost, the part of a hold to keep, or a transfer's new total.
-- A transfer has its region in the place of max_used. The file of each basis describes its parameters.
--
-- The reply is the count of the node's writing calls or 0, and two lists, in MessagePack. The first has numbers:
--   {WRONG_WINDOW, now, epoch, the newest label of each operation's record or 0}
--   {IDEMPOTENCY_MISMATCH, now, epoch}
--   {REPEATED, now, epoch, how many numbers of a progress follow, nonce, time of the first run, its answer}
--   {admitted, now, epoch, for each operation: passes (of a refund 1 + its amount) and a detail; then for each refused
--   charge with reservations in its way: its place from 0 on, their amount, and the wait for them}
-- A detail is NO_DETAIL, an access under rights, or STATUS with used, wait and reset.
-- An answer is `admitted`, and for each operation: label, passes, used, refunded, use of other entries, and a detail.
-- The second list has each operation's record after the step, or an empty string. The node reads all counts there.
--
-- `r` is a record (records.lua). `d` is a draft, and `op` an operation with named fields (drafts.lua).
-- Times are microseconds, and yes and no are 1 and 0. All numbers stay below 2^53, where Lua's doubles count exactly.
-- Every read comes before the first write, so that an error leaves nothing half done.
-- Lua creates all functions anew in each call. So the usual commands come first, and rare functions are made on demand.

local args = cmsgpack.unpack(ARGV[1])
local known_history, node, newest_epoch, answered_calls = args[1], args[2], args[3], args[4]
local once = args[5] ~= 0 and args[5]
if once then
  local millis, fingerprint, nonce, keeps_refusals, answer, progress = unpack(once)
  once = {
    millis = millis, fingerprint = fingerprint, nonce = nonce, keeps_refusals = keeps_refusals == 1,
    answer = answer[1] and answer, progress = progress,
  }
end
local FIRST_OPERATION, WORK = 6, 2
local min, max = math.min, math.max
