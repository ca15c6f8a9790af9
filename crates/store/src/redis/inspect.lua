-- Tries the commands in ARGV on KEYS[2], which never exists, and returns the error of each, or ''. Their words are
-- separated by spaces, and `KEY` stands for the key. KEYS[1] is the marker, by which a proxy routes.
local errors = {}
for i, command in ipairs(ARGV) do
  local words = {}
  for word in string.gmatch(command, '%S+') do words[#words + 1] = word == 'KEY' and KEYS[2] or word end
  local is_called, reply = pcall(redis.pcall, unpack(words))
  errors[i] = not is_called and tostring(reply) or type(reply) == 'table' and reply.err or ''
end
return errors
