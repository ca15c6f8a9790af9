-- Any other command. Most calls have none, and never make the general step.
local general

-- Carries out a command. Returns its result, or the text of its error in a list: the other commands go on.
local function run_general(command)
  general = general or make_general()
  local is_done, result = pcall(general.step, command)
  return is_done and result or {type(result) == 'table' and result.err or tostring(result)}
end
