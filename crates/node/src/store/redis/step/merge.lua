-- A command of merges: the translation of crates/core/src/store/merge.rs. A merge decides nothing, so it needs no
-- drafts. It leaves a record's account and holds as it has read them.

-- Merges one entry into a record: into its entries, or into its own counts.
local function merge_into(r, entry)
  local label, tag = entry[LABEL], entry[EPOCH]
  if label + 1 < r.label then return end
  if entry[REGION] ~= OWN_REGION then return merge_entry(r.entries, entry) end
  if tag == ALL_EPOCHS then
    -- Under rights, the region's own use returns as a floor does. It must not end the window of the account.
    if entry[USED] == 0 or label > r.label and r.label ~= 0 then return end
    enter_epoch(r, tag)
  elseif tag ~= r.tag then
    if r.tag ~= ALL_EPOCHS then merge_entry(r.entries, entry) end
    return
  end
  -- An eviction begins no epoch, so the store's present entry may return too.
  if not has_counted(entry) then return end
  local used, refunded, refused = entry[USED], entry[REFUNDED] or 0, entry[REFUSED] or 0
  enter_window(r, label)
  if label == r.label then
    r.used, r.refunded, r.refused = max(r.used, used), max(r.refunded, refunded), max(r.refused, refused)
  else
    r.previous_used, r.previous_refunded = max(r.previous_used, used), max(r.previous_refunded, refunded)
  end
end

-- Whether the meter follows a merge that has changed the total by `growth`. A rule with an outdated quantity would cut
-- the level, or drain it too fast. So another quantity must come with new use, and then becomes the record's.
local function follows(r, quantity, growth, sent)
  if quantity == 0 then return true end
  -- Use of unknown age does not show which quantity is the newer. The larger one cuts nothing.
  if growth > 0 and (sent and sent[1] == 1 or quantity > r.quantity) then r.quantity = quantity end
  return growth < 0 or quantity == r.quantity
end

-- Carries out the command, and returns its reply.
local function merge_all()
  local merged, values, reply, records = {}, {}, {1, now, epoch}, {}
  local last = #reply
  for i = FIRST_OPERATION, #args do
    local key, _, label, expires, caller, quantity, entries, basis, parameters, sent = unpack(args[i])
    local r = merged[key] or read(key, caller, 0)
    merged[key], r.usual = r, expires
    enter_epoch(r, present_tag)
    local before = basis and total(r, label)
    -- A record that only receives keeps three windows: the sender's clock may be ahead.
    drop_before(r.entries, label - 2)
    for e = 1, #entries do merge_into(r, entries[e]) end
    if expires > r.expires then r.expires = expires end
    if r.quantity == 0 then r.quantity = quantity end

    local growth = basis and total(r, label) - before
    local has_status = basis and follows(r, quantity, growth, sent)
    reply[last + 1], reply[last + 2], last = 1, has_status and STATUS or NO_DETAIL, last + 2
    if has_status then
      -- A bucket or a log follows the change of the total.
      local rule = rule_of(basis, parameters)
      local algorithm, meter, used_by = rule.algorithm, meter_of(r, rule), latest_use(rule)
      if growth < 0 then algorithm.refund(meter, rule, -growth, used_by) end
      algorithm.merge(meter, rule, max(growth, 0), used_by, sent)
      local reset = algorithm.reset(r, rule)
      reply[last + 1], reply[last + 2] = min(algorithm.used(r, rule), COUNT_MAX), 0
      reply[last + 3], last = reset, last + 3
      r.expires = max(r.expires, now + reset)
      keep_meter(r)
    end
    values[key] = packed(r)
    local is_long = r.hold_list or basis == SLIDING_LOG
    records[i - FIRST_OPERATION + 1] = is_long and packed(r, true) or values[key]
  end
  for key, r in pairs(merged) do write(key, r, values[key], r.usual) end
  return finish(reply, records)
end

if args[FIRST_OPERATION] and args[FIRST_OPERATION][WORK] == MERGE then return merge_all() end
