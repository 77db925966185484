// A merge handler for shopping carts such as {"tea": 2, "jam": 1}. The merged cart has every item
// with its highest quantity, sorted by name. See README.md for the build command.

#include <stdint.h>

#define EXPORT(name) __attribute__((export_name(name)))

enum { PAGE_BYTES = 65536, ITEMS_MAX = 256 };
// Atoll reports a negative result to the client, together with the siblings.
enum { NOT_A_CART = -1, TOO_MANY_ITEMS = -2 };

typedef struct { const uint8_t *start, *end; } Text;
typedef struct { Text name, quantity; } Item;

// Every merge runs in a new instance, so nothing has to be reset or freed.
static Item items[ITEMS_MAX];
static int count;

EXPORT("alloc") uint8_t *alloc(uint32_t length) {
  return (uint8_t *)(__builtin_wasm_memory_grow(0, length / PAGE_BYTES + 1) * PAGE_BYTES);
}

static int size(Text text) { return text.end - text.start; }

static int compare(Text a, Text b) {
  for (int i = 0; i < size(a) && i < size(b); i++)
    if (a.start[i] != b.start[i]) return a.start[i] - b.start[i];
  return size(a) - size(b);
}

// Skips whitespace and returns the next byte, or 0 at the end.
static uint8_t peek(Text *json) {
  while (size(*json) > 0 && *json->start <= ' ') json->start++;
  return size(*json) > 0 ? *json->start : 0;
}

static int accept(Text *json, uint8_t expected) {
  if (peek(json) != expected) return 0;
  json->start++;
  return 1;
}

static int parse_item(Text *json, Item *item) {
  if (!accept(json, '"')) return 0;
  item->name.start = json->start - 1;
  while (size(*json) > 1 && *json->start != '"') json->start += *json->start == '\\' ? 2 : 1;
  if (!accept(json, '"')) return 0;
  item->name.end = json->start;
  if (!accept(json, ':') || !peek(json)) return 0;
  item->quantity.start = json->start;
  while (size(*json) > 0 && *json->start >= '0' && *json->start <= '9') json->start++;
  item->quantity.end = json->start;
  return size(item->quantity) > 0;
}

static int add_item(Item item) {
  int index = 0;
  for (int end = count; index < end;) {
    int middle = (index + end) / 2;
    if (compare(items[middle].name, item.name) < 0) index = middle + 1;
    else end = middle;
  }
  if (index < count && compare(items[index].name, item.name) == 0) {
    Text known = items[index].quantity;
    int more_digits = size(item.quantity) - size(known);
    if ((more_digits ? more_digits : compare(item.quantity, known)) > 0) items[index] = item;
    return 1;
  }
  if (count == ITEMS_MAX) return 0;
  for (int i = count++; i > index; i--) items[i] = items[i - 1];
  items[index] = item;
  return 1;
}

static int add_cart(Text json) {
  if (!accept(&json, '{')) return NOT_A_CART;
  for (int more = peek(&json) != '}'; more; more = accept(&json, ',')) {
    Item item;
    if (!parse_item(&json, &item)) return NOT_A_CART;
    if (!add_item(item)) return TOO_MANY_ITEMS;
  }
  return accept(&json, '}') && !peek(&json) ? 0 : NOT_A_CART;
}

static uint8_t *append(uint8_t *end, Text text) {
  __builtin_memcpy(end, text.start, size(text));
  return end + size(text);
}

EXPORT("merge") int64_t merge(const uint8_t *input, uint32_t length) {
  // Each sibling is a 32-bit length followed by the value.
  for (uint32_t offset = 0, bytes; offset < length; offset += 4 + bytes) {
    __builtin_memcpy(&bytes, input + offset, 4);
    int error = add_cart((Text){input + offset + 4, input + offset + 4 + bytes});
    if (error) return error;
  }
  uint8_t *output = alloc(length), *end = output;
  *end++ = '{';
  for (int i = 0; i < count; i++) {
    if (i > 0) *end++ = ',';
    end = append(end, items[i].name);
    *end++ = ':';
    end = append(end, items[i].quantity);
  }
  *end++ = '}';
  return (int64_t)(uintptr_t)output << 32 | (end - output);
}
