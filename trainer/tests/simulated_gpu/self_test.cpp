// Makes the mistakes that the simulated GPU is there to find, and checks that it finds them. It needs two GPUs of
// one megabyte each.
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <dlfcn.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

namespace {
int failures = 0;

void check(const char* what, bool holds) {
  printf("%s  %s\n", holds ? "ok    " : "FAILED", what);
  failures += !holds;
}

template <class Work>
bool refuses(const char* words, Work work) {
  try {
    work();
  } catch (const c10::Error& error) {
    return strstr(error.what(), words) != nullptr;
  }
  return false;
}
}  // namespace

int main() {
  if (dlopen("libtorch_cuda.so", RTLD_NOW | RTLD_LOCAL) == nullptr) {
    puts(dlerror());
    return 1;
  }
  const at::Device first(at::kCUDA, 0), second(at::kCUDA, 1);
  const at::Tensor x = at::ones({4, 4}, first);
  check("it computes", x.mm(x).sum().item<float>() == 64);
  check("a CPU tensor is refused", refuses("same device", [&] { x.add(at::ones({4, 4})); }));
  check("another GPU's tensor is refused", refuses("same device", [&] { x.mm(at::ones({4, 4}, second)); }));
  check("a single number may stay on the CPU", x.mul(at::ones({})).is_cuda());
  check("memory is limited", refuses("out of memory", [&] { at::empty({1 << 20}, first); }));
  check("new memory holds NaN", at::empty({4}, first).isnan().all().item<bool>());

  const c10::impl::VirtualGuardImpl cuda(at::kCUDA);
  const at::Tensor y = x.add(1);
  cuda.exchangeStream(cuda.getStreamFromGlobalPool(first));
  check("a copy on another stream is a race", refuses("races", [&] { y.cpu(); }));
  at::detail::getCUDAHooks().deviceSynchronize(0);
  check("but not after a synchronisation", y.cpu().sum().item<float>() == 32);

  int status = 0;
  const rlimit no_core_file{};
  setrlimit(RLIMIT_CORE, &no_core_file);
  fflush(stdout);
  if (fork() == 0) _exit(*static_cast<volatile float*>(x.data_ptr()) == 1);
  wait(&status);
  check("the host crashes if it reads device memory", WIFSIGNALED(status));
  return failures;
}
