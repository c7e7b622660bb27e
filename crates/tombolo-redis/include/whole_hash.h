/* Makes Lua hash every byte of a string, as the Lua in Redis does.
 *
 * Lua keeps each string once, in a hash table. It hashes 32 bytes of a long string, `step` bytes
 * apart. So jobs that differ only in their id collide, and reading a queue takes quadratic time.
 *
 * Lua includes this file in all its files. It changes only lstring.c, where each loop first sets
 * `step` to 1. In the hash function that name is the local variable; elsewhere it is this dummy.
 */
#ifdef lstring_c
static _Thread_local size_t step;
#define for(clauses) for (step = 1, clauses)
#endif
