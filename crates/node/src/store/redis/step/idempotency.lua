-- Idempotency keys. An idempotency record is a list in MessagePack: ANSWER_VERSION, fingerprint, progress (a list,
-- perhaps empty), nonce, time of the first run, and the numbers of its answer.
local ANSWER_VERSION, REQUEST_KEY = 3, 3
local VERSION, FINGERPRINT, PROGRESS, NONCE = 1, 2, 3, 4

local function append(list, more, first)
  for i = first or 1, #more do list[#list + 1] = more[i] end
end

-- The reply to a command that was carried out before, or whose key belongs to another. Returns nil if the command is
-- new, or replaces the stored progress (compare-and-set).
local function recall()
  local expected_used, expected_kept = unpack(once.progress, 5, 6)
  local value = redis.call('GET', KEYS[REQUEST_KEY])
  if not value then return expected_used and finish({IDEMPOTENCY_MISMATCH, now, epoch}, {}) end
  local is_parsed, stored = pcall(cmsgpack.unpack, value)
  local is_ours = is_parsed and type(stored) == 'table' and stored[VERSION] == ANSWER_VERSION
  if not is_ours or type(stored[PROGRESS]) ~= 'table' then
    fail_at(REQUEST_KEY, 'no answer that Tidegate stored')
  end
  if stored[FINGERPRINT] ~= once.fingerprint then return finish({IDEMPOTENCY_MISMATCH, now, epoch}, {}) end
  local used, kept, is_final = unpack(stored[PROGRESS])
  if is_final == 0 and used == expected_used and kept == expected_kept then return nil end

  local reply, records, is_under_rights = {REPEATED, now, epoch, #stored[PROGRESS]}, {}, false
  append(reply, stored[PROGRESS])
  append(reply, stored, NONCE)
  for _, op in ipairs(operations) do is_under_rights = is_under_rights or op.request end
  -- A node that acts on a repeated answer must first record what the region has used.
  for i, op in ipairs(is_under_rights and operations or {}) do
    local r = read(op.key, op.caller, 0)
    records[i] = r.found and packed(r, true) or ''
  end
  return finish(reply, records)
end

-- Stores the command's answer, or the one that it brings. A command that changed nothing may be carried out again. If
-- its answer were stored, a refused client could fill the store with idempotency keys.
local function remember(answer, has_changed)
  local is_admitted = answer[1] == 1
  if once.millis == 0 or not (is_admitted and (has_changed or once.answer) or once.keeps_refusals) then return end
  local stored = {ANSWER_VERSION, once.fingerprint, {unpack(once.progress, 1, 4)}, once.nonce, now}
  append(stored, once.answer or answer)
  redis.call('SET', KEYS[REQUEST_KEY], cmsgpack.pack(stored), 'PX', string.format('%d', once.millis))
  has_written = true
end

local repeated_reply = once and recall()
if repeated_reply then return repeated_reply end
