/*
 * Shifts the wall clock of a process that loads this library with LD_PRELOAD. The file named by
 * WEIR_CLOCK contains the offset in nanoseconds and may be rewritten at any time. The monotonic
 * clock is unchanged, as when a machine's clock is set.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static const volatile int64_t *moved_by;
static int (*kernel_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void)
{
	const char *path = getenv("WEIR_CLOCK");
	int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
	void *map = mmap(NULL, sizeof *moved_by, PROT_READ, MAP_SHARED, file, 0);
	if (map == MAP_FAILED)
		abort();
	kernel_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
	moved_by = map;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
	if (!kernel_gettime)
		begin();
	int result = kernel_gettime(clock, now);
	if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
		int64_t nanos = now->tv_sec * 1000000000LL + now->tv_nsec + *moved_by;
		now->tv_sec = nanos / 1000000000LL;
		now->tv_nsec = nanos % 1000000000LL;
	}
	return result;
}
