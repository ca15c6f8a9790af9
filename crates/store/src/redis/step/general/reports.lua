-- The fast path for reports, which nodes send in bulk to write back what they admitted without the store.
--
-- In a command that cannot be denied, a report may be a string of values in MessagePack: its index into KEYS, the same
-- cost as a charge without a ceiling (../charge.lua), and the operation itself. Each report falls back by itself, so
-- one unusual record does not slow down the others.

-- Decodes such a report. If the fast path can decide it, the operation has the record as it was `found`, and the
-- arguments of `write_record`.
local function report_of(stream)
  local offset, key = read_values(stream, 1, 0)
  local is_decided, _, overflows, found, caller, value, stored_expiry, expiry, needed_expiry =
    decide_charge(stream, KEYS[key], offset, false)
  if is_decided == false then error(NO_SPACE, 0) end
  -- A bucket that overflows goes into debt, which only the general step records.
  if not is_decided or overflows then return operation_of(select(-1, cmsgpack.unpack(stream))) end
  return {
    key = key, caller = caller, found = found, value = value, stored_expiry = stored_expiry, expiry = expiry,
    needed_expiry = needed_expiry,
  }
end

-- Writes the reports that the fast path has decided.
local function write_reports(operations)
  for i = 1, #operations do
    local report = operations[i]
    if report.found and report.value ~= report.found then
      write_record(KEYS[report.key], report.caller, report.value, report.stored_expiry, report.expiry, report.needed_expiry)
    end
  end
end
