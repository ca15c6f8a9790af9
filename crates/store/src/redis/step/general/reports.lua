-- The fast path for reports, which nodes send in bulk to write back what they admitted without the store.
--
-- In a command that cannot be denied, a report may be a string of values in MessagePack: its index into KEYS, address,
-- deadline, the terms of a charge without a ceiling (../terms.lua), and the operation itself. Each report falls back by
-- itself, so one unusual record does not slow down the others.

-- Decodes such a report. If the fast path can decide it, returns an operation with the record as it was `found`, and its
-- new `bytes` and `expiry`. Otherwise returns nil and the list to stage.
local function report_of(stream)
  local terms_at, key, address, deadline = read_values(stream, 3, 0)
  local operation_at, terms = read_terms(stream, terms_at)
  local name, found = bytes_at(key, address)
  if terms and now < deadline then
    -- A bucket that overflows goes into debt, which only the general step records.
    local is_decided, fits, bytes, expiry = pcall(charge_value, '', found, 1, {terms}, false)
    if is_decided and fits then
      grow(key, bytes)
      return {key = key, name = name, found = found, bytes = bytes, expiry = expiry}
    end
  end
  return nil, select(2, read_values(stream, 1, operation_at))
end

-- Puts a report that the fast path has decided into its value.
local function put_report(report)
  if report.bytes ~= report.found then put_bytes(report.key, report.name, report.bytes, report.expiry) end
end
