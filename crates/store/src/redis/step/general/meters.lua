-- Algorithms whose counts do not decide alone: `MeterReading` in crates/model/src/algorithm/mod.rs.
--
-- Each has a file that makes a table of functions. `record.meter` is a record's meter as of now.
--   all           rule(parameters), used(record, rule), wait(record, rule, cost, ceiling), reset(record, rule)
--   if `used` does not decide: has_capacity(record, rule, cost, ceiling)
--   with a meter  meter(list or nil, rule, record) moves a stored meter to now, and list(meter) is what is stored
--                 charge, report, refund, refund_hold, merge: (meter, rule, amount, when it was used)
local makers = {[SLIDING_WINDOW] = make_sliding_window, [SLIDING_LOG] = make_sliding_log, [BUCKET] = make_bucket}
local algorithms = {}

local function algorithm_of(limit_kind)
  algorithms[limit_kind] = algorithms[limit_kind] or makers[limit_kind]()
  return algorithms[limit_kind]
end

-- The rule of an operation, with its algorithm; nil if its kind has none.
local function rule_of(limit_kind, parameters)
  if not makers[limit_kind] then return nil end
  local algorithm = algorithm_of(limit_kind)
  local rule = algorithm.rule(parameters)
  rule.algorithm = algorithm
  return rule
end

-- Advances a record's meter to now and returns it, or nil if the rule has none. `keep_meter` saves the result.
local function meter_of(record, rule)
  if not record.meter and rule.algorithm.meter then
    record.meter, record.algorithm = rule.algorithm.meter(record.meter_list, rule, record), rule.algorithm
  end
  return record.meter
end

local function keep_meter(record)
  if record.meter then record.meter_list, record.meter = record.algorithm.list(record.meter), nil end
end

-- The exact time of usage within a window is unknown, so assume the latest.
local function latest_usage(rule)
  return min(rule.starts + rule.length, now)
end
