-- Long lists: a record's holds, and its sliding log. A caller decides how long they are, so a command reads and writes
-- only the few entries that it needs. A list is a B-tree of two levels, with sums in its root.
--
-- Entries have a fixed size, and lie in pages of bytes. The record has a row for each page: {its content, how many
-- entries it has, the sum of their amounts, further sums}. The content is the number of a field beside the record
-- (../../pages.lua), or the bytes themselves: those of an only page, and those that this command has changed.
-- Writing compares the pages with those that were read, so `pages` and its rows are replaced and never changed.
--
-- The `kind` of a list has the `letter` of its fields, the `size` of an entry, the row of an `empty` page,
-- read(bytes, at), write(entry), and tally(row, entry, sign), which adds an entry to a row's sums or takes it out.
local function make_lists()
  local List = {}
  List.__index = List
  -- Neighbours are joined well below the size at which a page splits, so that they do not split again at once.
  local MAX_PAGE, MAX_JOINED = 64, 48
  -- The bytes that were read, by their rows.
  local loaded = {}

  local function bytes_of(list, page)
    if type(page[CONTENT]) == 'string' then return page[CONTENT] end
    if not loaded[page] then
      local key, kind = list.record.key, list.kind
      local bytes = redis.call('HGET', KEYS[key], page_field(list.record.address, kind.letter, page[CONTENT]))
      if not bytes or #bytes ~= page[LENGTH] * kind.size then fail_at(key, 'lost a page') end
      loaded[page] = bytes
    end
    return loaded[page]
  end

  local function page_of(kind, bytes)
    local page = {unpack(kind.empty)}
    page[CONTENT], page[LENGTH] = bytes, #bytes / kind.size
    for at = 1, #bytes, kind.size do kind.tally(page, kind.read(bytes, at), 1) end
    return page
  end

  -- Returns an entry's page and byte offset. An index past the end maps to the end of a page with free space.
  local function locate(list, index)
    local pages = list.pages
    for position = 1, #pages do
      local length = pages[position][LENGTH]
      local is_here = index <= length or position == #pages and length < MAX_PAGE
      if is_here then return position, (index - 1) * list.kind.size + 1 end
      index = index - length
    end
    return #pages + 1, 1
  end

  -- Splits or merges a page after its length changes, to keep pages small and few.
  local function balance(list, position)
    local pages, kind = list.pages, list.kind
    local length, bytes = pages[position][LENGTH], pages[position][CONTENT]
    if length == 0 then return table.remove(pages, position) end
    if length > MAX_PAGE then
      local half = MAX_PAGE / 2 * kind.size
      pages[position] = page_of(kind, sub(bytes, 1, half))
      return table.insert(pages, position + 1, page_of(kind, sub(bytes, half + 1)))
    end
    for left = max(position - 1, 1), min(position, #pages - 1) do
      if pages[left][LENGTH] + pages[left + 1][LENGTH] <= MAX_JOINED then
        pages[left] = page_of(kind, bytes_of(list, pages[left]) .. bytes_of(list, pages[left + 1]))
        return table.remove(pages, left + 1)
      end
    end
  end

  -- Replaces a page by a copy that may be changed. Returns the copy.
  local function own_page(list, position)
    local page = list.pages[position] or list.kind.empty
    list.pages = {unpack(list.pages)}
    list.pages[position] = {bytes_of(list, page), unpack(page, LENGTH)}
    return list.pages[position]
  end

  -- Takes `count` entries out of a page from byte `at` on, and puts `entry` there if there is one.
  local function splice(list, position, at, count, entry)
    local kind, page = list.kind, own_page(list, position)
    local bytes, behind = page[CONTENT], at + count * kind.size
    for old = at, behind - 1, kind.size do kind.tally(page, kind.read(bytes, old), -1) end
    if entry then kind.tally(page, entry, 1) end
    page[CONTENT] = sub(bytes, 1, at - 1) .. (entry and kind.write(entry) or '') .. sub(bytes, behind)
    page[LENGTH] = #page[CONTENT] / kind.size
    balance(list, position)
  end

  -- The sum of a column of the rows.
  function List:total(column)
    local pages, sum = self.pages, 0
    for position = 1, #pages do sum = sum + pages[position][column] end
    return sum
  end

  -- The bytes of the first page, for reading a field without decoding its entry.
  function List:first_page()
    return bytes_of(self, self.pages[1])
  end

  function List:get(index)
    local position, at = locate(self, index)
    return self.kind.read(bytes_of(self, self.pages[position]), at)
  end

  function List:last()
    return self.pages[1] and self:get(self:total(LENGTH))
  end

  -- Replaces `count` entries, which is 0 or 1, by `entry` or by nothing.
  function List:replace(index, count, entry)
    local pages, kind = self.pages, self.kind
    -- Most lists of holds alternate between no entry and one.
    if entry and not pages[1] then
      local page = {kind.write(entry), 1, unpack(kind.empty, SUM)}
      kind.tally(page, entry, 1)
      self.pages = {page}
    elseif not entry and count == 1 and not pages[2] and pages[1][LENGTH] == 1 then
      self.pages = NONE
    else
      local position, at = locate(self, index)
      splice(self, position, at, count, entry)
    end
  end

  function List:drop_first(count)
    if count == 0 then return end
    local position, at = locate(self, count)
    local last_dropped = (at - 1) / self.kind.size + 1
    local is_whole = last_dropped == self.pages[position][LENGTH]
    self.pages = {unpack(self.pages, is_whole and position + 1 or position)}
    if not is_whole then splice(self, 1, 1, last_dropped) end
  end

  -- Replaces all entries.
  function List:fill(entries)
    local pages, pieces = {}, {}
    for index, entry in ipairs(entries) do
      pieces[#pieces + 1] = self.kind.write(entry)
      if #pieces == MAX_PAGE or index == #entries then
        pages[#pages + 1] = page_of(self.kind, table.concat(pieces))
        pieces = {}
      end
    end
    self.pages = pages
  end

  -- Counts the leading entries that satisfy `passes`, which must partition the list. Usually that is none or all.
  function List:count_while(passes)
    if not self.pages[1] or not passes(self:get(1)) then return 0 end
    local passing, failing = 1, self:total(LENGTH)
    if failing == 1 or passes(self:get(failing)) then return failing end
    while failing - passing > 1 do
      local middle = floor((passing + failing) / 2)
      if passes(self:get(middle)) then passing = middle else failing = middle end
    end
    return passing
  end

  -- Returns the first entry at which a column's running total reaches `target`, with its index and the excess, or nil.
  -- `share` returns an entry's contribution to the column.
  function List:reach(column, target, share)
    local kind, before = self.kind, 0
    for _, page in ipairs(self.pages) do
      if page[column] >= target then
        local bytes = bytes_of(self, page)
        for index = 1, page[LENGTH] do
          local entry = kind.read(bytes, (index - 1) * kind.size + 1)
          target = target - share(entry)
          if target <= 0 then return entry, before + index, 0 - target end
        end
        return nil
      end
      target, before = target - page[column], before + page[LENGTH]
    end
  end

  -- The first entry that has these bytes at an offset and passes a test, and its index; nil if there is none.
  function List:find(wanted, offset, passes)
    local kind, before = self.kind, 0
    for _, page in ipairs(self.pages) do
      local bytes = bytes_of(self, page)
      local at = string.find(bytes, wanted, 1, true)
      while at do
        local skipped = (at - offset - 1) / kind.size
        local entry = skipped % 1 == 0 and kind.read(bytes, at - offset)
        if entry and passes(entry) then return entry, before + skipped + 1 end
        at = string.find(bytes, wanted, at + 1, true)
      end
      before = before + page[LENGTH]
    end
  end

  -- `List:visit_all` in one page, whose first entry has the index `first`.
  local function visit_page(list, position, first, is_wanted, visit)
    local kind, page = list.kind, list.pages[position]
    local bytes, changed, pieces, copied = bytes_of(list, page), nil, {}, 0
    for skipped = 0, page[LENGTH] - 1 do
      if not is_wanted(page, first + skipped) then break end
      local at = skipped * kind.size + 1
      local entry = kind.read(bytes, at)
      local new = visit(entry, first + skipped)
      if new then
        changed = changed or own_page(list, position)
        kind.tally(changed, entry, -1)
        kind.tally(changed, new, 1)
        pieces[#pieces + 1], copied = sub(bytes, copied + 1, at - 1) .. kind.write(new), at + kind.size - 1
      end
    end
    if changed then changed[CONTENT] = table.concat(pieces) .. sub(bytes, copied + 1) end
  end

  -- Calls visit(entry, index), which may return a replacement. Skips the rest of a page once is_wanted(row, index) is
  -- false.
  function List:visit_all(is_wanted, visit)
    local first = 1
    for position, page in ipairs(self.pages) do
      if is_wanted(page, first) then visit_page(self, position, first, is_wanted, visit) end
      first = first + page[LENGTH]
    end
  end

  return List
end

local List

local function new_list(kind, record, pages)
  List = List or make_lists()
  return setmetatable({kind = kind, record = record, pages = pages or NONE}, List)
end
