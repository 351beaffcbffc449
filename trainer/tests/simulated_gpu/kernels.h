// NVRTC, and the driver's functions for Murmur's own kernels. The host's compiler turns their source into a library with
// emulation.h, and the "machine code" is the path of that library. run.sh defines the macros COMPILER and BUILDS.
#pragma once

#include <dlfcn.h>

#include <filesystem>

#include "driver.h"
#include "launch.h"
#include "operators.h"

#ifndef BUILDS
#define COMPILER "c++"
#define BUILDS "."
#endif

namespace simulated {
struct Program {
  std::string source, library, log;
};

// Returns the source for the host's compiler, with the edit of the settings.
inline std::string for_host(std::string source, const std::string& number) {
  if (EDIT_FROM != nullptr) source.replace(source.find(EDIT_FROM), strlen(EDIT_FROM), EDIT_TO != nullptr ? EDIT_TO : "");
  std::string whole = "#include \"emulation.h\"\n#define NUMBER " + number + "\n" + source;
  const std::string mark = "\nKERNEL(";
  for (size_t at = source.find(mark); at != std::string::npos; at = source.find(mark, at + 1)) {
    const size_t start = at + mark.size();
    whole += "EMULATE(" + source.substr(start, source.find(')', start) - start) + ")\n";
  }
  return whole;
}

// Compiles a program, unless an earlier process has. Many may do so at once.
inline bool build(Program& program, const std::string& number) {
  const std::string whole = for_host(program.source, number);
  program.library = BUILDS "/kernels-" + std::to_string(std::hash<std::string>()(whole)) + ".so";
  const int lock = ::open((program.library + ".lock").c_str(), O_RDONLY | O_CREAT | O_CLOEXEC, 0644);
  flock(lock, LOCK_EX);
  if (!std::filesystem::exists(program.library)) {
    std::ofstream(program.library + ".cpp") << whole;
    const std::string command = "L='" + program.library + "'; " COMPILER " -std=c++20 -O2 -U_FORTIFY_SOURCE -fno-strict-aliasing -w -shared -fPIC " +
                                "-Wl,-Bsymbolic \"$L.cpp\" -o \"$L.new\" 2>\"$L.log\" && mv \"$L.new\" \"$L\"";
    // NOLINTNEXTLINE(bugprone-command-processor): the command has only this build's own paths.
    if (system(command.c_str()) != 0) std::getline(std::ifstream(program.library + ".log"), program.log, '\0');
  }
  close(lock);
  return std::filesystem::exists(program.library);
}

// Why this thread's last launch has failed.
inline thread_local std::string launch_error;

inline void* open_matrix(void* data, size_t extent, size_t moved, bool writes) {
  char* const host = static_cast<char*>(other_side(data));
  const std::lock_guard lock(books);
  const auto after = blocks.upper_bound(host);
  TORCH_CHECK(after != blocks.begin(), "a matrix is not in device memory");
  auto& [start, block] = *std::prev(after);
  TORCH_CHECK(host + extent <= start + block->host.nbytes(), "a matrix lies beyond its tensor");
  TORCH_CHECK(block->device + 1 == contexts.back(), "a matrix is on another GPU");
  note_use(*block, writes, "a kernel");
  counted.traffic += moved;
  counted.passes += moved;
  return host;
}

extern "C" {
int nvrtcCreateProgram(Program** program, const char* source) { return answer(program, new Program{source, {}, {}}); }
int nvrtcDestroyProgram(Program** program) { return delete *program, SUCCESS; }
int nvrtcGetCUBINSize(Program* program, size_t* len) { return answer(len, program->library.size() + 1); }
int nvrtcGetCUBIN(Program* program, char* code) { return memcpy(code, program->library.c_str(), program->library.size() + 1), SUCCESS; }
int nvrtcGetProgramLogSize(Program* program, size_t* len) { return answer(len, program->log.size() + 1); }
int nvrtcGetProgramLog(Program* program, char* log) { return memcpy(log, program->log.c_str(), program->log.size() + 1), SUCCESS; }

int nvrtcCompileProgram(Program* program, int count, const char* const* options) {
  constexpr int INVALID_OPTION = 5, COMPILATION = 6;
  const std::vector<std::string> given(options, options + count);
  const auto has = [&](const std::string& option) { return std::ranges::count(given, option) > 0; };
  if (!has("-arch=sm_" + std::to_string(CAPABILITY))) return INVALID_OPTION;
  return build(*program, has("-DNUMBER=Bf16") ? "Bf16" : "float") ? 0 : COMPILATION;
}

// A module is a loaded library, and a kernel is a function in it.
Result cuModuleLoadData(void** module, const char* path) {
  if (contexts.empty()) return INVALID_CONTEXT;
  return (*module = dlopen(path, RTLD_NOW | RTLD_LOCAL)) != nullptr ? SUCCESS : INVALID_VALUE;
}

Result cuModuleGetFunction(void** kernel, void* module, const char* name) {
  return (*kernel = dlsym(module, (std::string("emulated_") + name).c_str())) != nullptr ? SUCCESS : INVALID_VALUE;
}

Result cuLaunchKernel(Emulated kernel, unsigned across, unsigned down, unsigned deep, unsigned threads, unsigned block_y, unsigned block_z,
                      unsigned shared_bytes, intptr_t stream, void** parameters, void** extra) {
  if (contexts.empty()) return INVALID_CONTEXT;
  const bool has_buffer = parameters == nullptr && intptr_t(extra[0]) == 1 && intptr_t(extra[2]) == 2 && extra[4] == nullptr;
  if (!has_buffer || deep * block_y * block_z != 1 || shared_bytes != 0) return INVALID_VALUE;
  static std::mutex alone;
  const std::lock_guard lock(alone);
  try {
    launch();
    TORCH_CHECK(stream == current_stream[contexts.back() - 1], "a kernel is not on libtorch's current stream");
    kernel({across, down, threads, static_cast<const char*>(extra[1]), *static_cast<size_t*>(extra[3]), DRY, open_matrix});
    return SUCCESS;
  } catch (const std::exception& error) {
    launch_error = is_lost() ? "unspecified launch failure" : std::string("simulated GPU: ") + error.what();
    return LAUNCH_FAILED;
  }
}

Result cuGetErrorString(int code, const char** text) { return answer(text, code == LAUNCH_FAILED ? launch_error.c_str() : "invalid argument"); }
}
}  // namespace simulated
