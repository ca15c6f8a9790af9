-- One command: the Lua translation of `step` in crates/core/src/store/step.rs, operation by operation. A differential
-- test compares the two. protocol.rs joins the files of this folder to one script, and writes the constants in capitals
-- before it. A transfer is a region and an amount, and a list of transfers begins with their number.
--
-- KEYS   the marker, one record per distinct key, and the idempotency record of a command that has an idempotency key
-- ARGV   one list in MessagePack, which Redis and the node handle faster than one argument for each number:
--        1  the server's replication ID as the caller knows it, or an empty string
--        2  the newest epoch that the caller has seen, or 0
--        3  how long the idempotency record is kept, in ms (0: the command has no idempotency key; -1: no record is
--           kept, but a command that has one is not repeated)
--        with an idempotency key also its fingerprint, its nonce, whether a refusal is recorded (1 or 0), and how many
--        numbers follow (0: the command's own answer is recorded): the answer to record instead, as in the reply
--        REPEATED from `admitted` on. Then how many numbers of a progress follow (0, 4 or 6): used, kept, final (1 or 0),
--        writer; and the used and kept that must be stored
--        for each operation FIELDS numbers:
--        1  index into KEYS
--        2  work (PEEK to EXTEND) + WORKS × basis (COUNT to PLACES) + WITH_HOLD if it has hold terms
--        3  cost (settle, extend: the amount to keep; transfer: the region's new total)
--        4  label, the number of the window; 5 not_before; 6 not_after; 7 max_used (transfer: the region)
--        8  floor used; 9 floor refunded; 10 enforce (1 or 0); 11 expires; 12 how many numbers follow (0: none):
--        hold terms: hold ID, duration, on expiry (EXPIRY_REFUND to EXPIRY_CHARGE), max_held; then either
--        a rule: start and length of the window, a floor of the previous window's use, of a bucket also capacity, unit,
--        drain, tick, whether it shapes; or
--        a request under rights: limit, session, epoch of the request, configuration, base, allowance, start of the
--        window, whether this is the region's first epoch (1 or 0), quantity, transfers sent, transfers received;
--        where rights renew also the rule, its period, the length of a term, the node's time, units to keep free,
--        and whether the region was in debt (1 or 0)
-- reply  one list in MessagePack too:
--        {WRONG_WINDOW, now, epoch, each record's newest label or 0}: wrong window, nothing was done
--        {REPEATED, now, epoch, how many numbers follow: for each operation its record under rights now, as below;
--        how many numbers of a progress follow (0 or 4);
--        nonce, time and `admitted` of the first run, and for each operation: label, passes, used, refunded, and how
--        many numbers follow (0 or 3), of a meter}: the command was carried out before
--        {IDEMPOTENCY_MISMATCH, now, epoch}: the idempotency key was used for another request
--        {admitted (1 or 0), now, epoch, and for each operation: passes (0 or 1; of a refund 1 + its amount), used,
--        refunded, and how many numbers follow (0: none)}. These are of a meter, or of a fixed window without room
--        for another hold: what counts as used, how long to wait, how long until nothing counts. Or of a record under
--        rights: access (OPEN, CLOSED or NOT_ADMITTED), transfers sent, transfers received, the mark of rights that
--        renew, and a 0, so that there are never three. At the end, for each refused charge with reservations in its
--        way: its place from 0 on, their amount, and the wait for them.
--
-- All times are microseconds; all numbers stay below 2^53, where Lua's doubles count exactly.
-- A record is a list in MessagePack that begins with its version:
-- 1       label, used, refunded, previous used, previous refunded
-- 2       as 1, limit, transfers sent, transfers received; where rights renew also their mark: time, rest, and
--         1 if in debt
-- 3       as 1, and a meter: when it was last read, the rule, and of a bucket level, unit and any debt, of a log a list:
--         how long before that, and how much, the oldest first
-- 4 to 6  as 1 to 3, and a list of holds, the first to end at the front: end, hold ID, creation time, label, amount, on
--         expiry
-- Instead of version 1, small counts without refunds are a decimal number: label, four digits of `used`, four of
-- `previous used`. Redis stores such a string in the place of a pointer to one.
-- An idempotency record is a list in MessagePack: version 1, fingerprint, number of operations or progress, and the reply
-- REPEATED from the nonce on.
-- The marker is text, see marker.rs. This script reads the members, and writes the marker when an epoch begins.
-- Every read comes before the first write, so that an error leaves nothing half done.

local args = cmsgpack.unpack(ARGV[1])

-- Where a given answer begins and ends; how many arguments come before the operations.
local ANSWER = 8
local ANSWER_ENDS = args[3] == 0 and 3 or 7 + args[7]
local FIXED = ANSWER_ENDS == 3 and 3 or ANSWER_ENDS + 1 + args[ANSWER_ENDS + 1]
local time = redis.call('TIME')
local now = tonumber(time[1]) * 1000000 + tonumber(time[2])
