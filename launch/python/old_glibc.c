// Binds hypotf to its first version in glibc. Otherwise this one function would make the wheel need glibc 2.35.
#if defined(__x86_64__) && __has_include(<gnu/libc-version.h>)
float first_hypotf(float x, float y);
__asm__(".symver first_hypotf, hypotf@GLIBC_2.2.5");

__attribute__((visibility("hidden"))) float hypotf(float x, float y) { return first_hypotf(x, y); }
#endif
