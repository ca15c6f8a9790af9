-- Applies commands of many callers, each by itself: a Lua port of `step` in crates/core/src/store/step.rs.
-- A differential test compares the two.
--
-- This file is the outline. scripts.rs replaces each `#include` by that file, and the names of shared constants by their
-- values. A file sees the local variables of those before it.
--
-- There are two paths. The general one can apply any command, and follows the Rust code. The fast one decides plain
-- charges and merges on the stored bytes, and trades clarity for instructions: it uses lists instead of named fields,
-- inlines common cases, and raises an error to leave anything unusual to the general path.

-- Read the time and the arguments. Find the store's epoch, or begin a new one if data may be lost.
--#include clock.lua
--#include step/arguments.lua
--#include marker.lua
--#include step/epoch.lua
--#include value.lua

-- Look after the hashes. Lua creates every function again in each call, so those that most calls do not need are made on
-- demand.
local part_functions
local function parts()
  if part_functions then return part_functions end
  --#include part.lua
  --#include step/parts.lua
  --#include step/allowance.lua
  part_functions = {
    list = list_part, keep = keep_part, has_space = has_space, is_protected = is_protected, accepts_caller = accepts_caller,
  }
  return part_functions
end

-- Read and write values. Each holds all records of one caller.
--#include step/values.lua
--#include step/write_value.lua
--#include step/last_tenth.lua

-- Decide the fast path's charges to one value.
--#include step/terms.lua
local function make_charge_record()
  --#include step/extended.lua
  --#include step/sliding_window.lua
  --#include step/response.lua
  --#include step/charge_record.lua
  return charge_record
end
--#include step/charge_value.lua

-- The general path.
local function make_general()
  --#include pages.lua
  --#include step/general/entries.lua
  --#include step/general/records.lua
  --#include step/general/lists.lua
  --#include step/general/counts.lua
  --#include step/general/demand_shares.lua
  --#include step/general/holds.lua
  --#include step/general/reservations.lua
  local function make_meters()
    --#include step/sliding_window.lua
    --#include step/general/bucket.lua
    --#include step/general/sliding_window.lua
    --#include step/general/sliding_log.lua
    --#include step/general/meters.lua
    return {rule_of = rule_of, execute = by_meter, latest_usage = latest_usage, refund_if_late = refund_if_late}
  end
  --#include step/general/merge.lua
  --#include step/general/escrow.lua
  --#include step/general/staged_writes.lua
  --#include step/general/idempotency.lua
  --#include step/general/operations.lua
  --#include step/general/reports.lua
  --#include step/general/step.lua
  return step
end
--#include step/any.lua

-- The fast path's loops over a call's commands.
--#include step/charges.lua
--#include step/merges.lua

-- Run the call: its charges, its merges, and then all other commands.
local key = FIRST_HASH
if ARGV[2] ~= '' then key = charge_all(ARGV[2], key, check_ids) end
if merge_all then merge_all(ARGV[3], key) end
for i = 1, #other_commands do
  local refused = new_callers_of and new_callers_of(#required_values - #other_commands + i)
  local result = refused and {'NOSPACE' .. refused} or run_general(other_commands[i])
  results[#results + 1] = result
  if check_ids and not (type(result[1]) == 'table' and result[1][1] == 1) then check_ids[#check_ids - #other_commands + i] = '' end
end

-- List the admitted checks for their retries (check_ids.rs). The list is not in KEYS, where a missing key would stall
-- the call while its slot migrates.
local admitted_ids = check_ids and table.concat(check_ids) or ''
if admitted_ids ~= '' then
  local list = id_lists .. string.char(FIRST_ID_LIST + floor(now / 1000000) % ID_LISTS)
  if redis.pcall('APPEND', list, admitted_ids) == #admitted_ids then redis.pcall('EXPIRE', list, ID_LIST_SECONDS) end
end

-- Count the call in the marker, and return the results.
--#include step/finish.lua
