// With LD_PRELOAD, makes all volumes lack a feature. NO_LOCKS and NO_MODES give the number of the error.
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int lacks(const char *feature) { return getenv(feature) && (errno = atoi(getenv(feature))); }

int flock(int file, int how) { return lacks("NO_LOCKS") ? -1 : syscall(SYS_flock, file, how); }
int fchmod(int file, unsigned mode) { return lacks("NO_MODES") ? -1 : syscall(SYS_fchmod, file, mode); }
int chmod(const char *path, unsigned mode) { return lacks("NO_MODES") ? -1 : syscall(SYS_fchmodat, -100 /* AT_FDCWD */, path, mode); }
