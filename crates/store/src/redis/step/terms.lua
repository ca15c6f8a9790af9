-- Terms: everything about a charge except its caller and its deadline. Most charges of a call have the same few, so the
-- node sends them only once. They stay a list, which is far cheaper to build than named fields. Its TERM_ indices are:
--
-- STAMP       the stamp that the record typically has afterwards, or false
-- SAFE_USAGE  a record without a tail passes if both of its windows together have less usage than this
-- FLAGS       FLAG_ENFORCE, plus FLAG_DEMAND_CAP if demand shares may apply
-- POSITION    the charge's position in its command, if its response is saved
-- PARAMETERS  the list that belongs to its LIMIT_KIND, or 0
--
-- NAME, EXPIRY, WINDOW_ID, QUOTA, COST, MAX_USED and NOT_BEFORE are those of the operation.

-- The response that the idempotency record of the current command keeps: the bytes of each charge by its position, or nil
-- if the command has no key. general/idempotency.lua describes the record.
local response

-- Returns the next offset and the terms, or false if they need the general step.
local function read_terms(stream, offset)
  local terms = {read_values(stream, TERM_PARAMETERS - 1, offset)}
  -- The node has built the stamp for the newest epoch that it knows.
  if epoch ~= newest_epoch or terms[TERM_STAMP] == '' then terms[TERM_STAMP] = false end

  -- Only the general step can tell the node to correct its clock, or why it may not spend.
  local parameters = terms[TERM_PARAMETERS]
  local is_closed = terms[TERM_LIMIT_KIND] == STRICT and access_of(parameters[3], parameters[4]) ~= OPEN
  return terms[1], now >= terms[TERM_NOT_BEFORE] and terms[TERM_EXPIRY] * 1000000 > now and not is_closed and terms
end
