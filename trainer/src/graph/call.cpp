// Calls an operation of libtorch by its name. interpreter.rs is the only caller, and has checked the name.
#include <ATen/autocast_mode.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/scalar_tensor.h>

#include <string>
#include <string_view>

namespace {
// NOLINTNEXTLINE(performance-enum-size): the size is that of the Rust type.
enum class Kind : int32_t { Value, Values, Int, Ints, Float, Bool, Text };

// `Passed` in interpreter.rs. `items` points to one tensor, or to `count` tensors, integers or characters.
struct Passed {
  const char* name;
  size_t name_len;
  Kind kind;
  int64_t integer;
  double real;
  const void* items;
  size_t count;
};

c10::IValue list_of(const Passed& given, const c10::Type& type) {
  const c10::ArrayRef tensors(static_cast<const at::Tensor* const*>(given.items), given.count);
  if (type == *c10::ListType::ofOptionalTensors()) {
    c10::List<std::optional<at::Tensor>> list;
    for (const at::Tensor* one : tensors) list.push_back(one == nullptr ? std::nullopt : std::optional(*one));
    return list;
  }
  c10::List<at::Tensor> list;
  for (const at::Tensor* one : tensors) list.push_back(one == nullptr ? at::Tensor() : *one);
  return list;
}

c10::IValue value_of(const Passed& given, c10::TypePtr type) {
  if (type->kind() == c10::TypeKind::OptionalType) type = type->containedType(0);
  if (given.kind == Kind::Value) return *static_cast<const at::Tensor*>(given.items);
  if (given.kind == Kind::Values) return list_of(given, *type);
  if (given.kind == Kind::Ints) return at::IntArrayRef(static_cast<const int64_t*>(given.items), given.count);
  if (given.kind == Kind::Text) return std::string(static_cast<const char*>(given.items), given.count);
  at::Scalar number = given.real;
  if (given.kind == Kind::Int) number = given.integer;
  if (given.kind == Kind::Bool) number = given.integer != 0;
  if (type->kind() != c10::TypeKind::TensorType) return number;
  // A number in the place of a tensor, as in `x * 2`, does not decide the type of the result.
  const at::Tensor wrapped = at::scalar_tensor(number, number.type());
  wrapped.unsafeGetTensorImpl()->set_wrapped_number(true);
  return wrapped;
}

c10::OperatorHandle find(std::string_view name) {
  const size_t dot = std::min(name.find('.'), name.size());
  const std::string base = "aten::" + std::string(name.substr(0, dot)), overload(name.substr(std::min(dot + 1, name.size())));
  return c10::Dispatcher::singleton().findSchemaOrThrow(base.c_str(), overload.c_str());
}

torch::jit::Stack arguments(const c10::FunctionSchema& schema, c10::ArrayRef<Passed> passed, c10::Device device) {
  torch::jit::Stack stack;
  size_t used = 0;
  for (const c10::Argument& formal : schema.arguments()) {
    if (used < passed.size() && formal.name() == std::string_view(passed[used].name, passed[used].name_len)) {
      stack.push_back(value_of(passed[used++], formal.type()));
    } else {
      stack.push_back(formal.name() == "device" ? c10::IValue(device) : formal.default_value().value_or(c10::IValue()));
    }
  }
  TORCH_CHECK(used == passed.size(), "this libtorch has other arguments for the operation");
  return stack;
}

// Switches autocast to bf16 on or off for this thread, until the end of the scope.
struct Autocast {
  c10::DeviceType type;

  Autocast(c10::DeviceType type, bool is_on) : type(type) {
    at::autocast::set_autocast_dtype(type, at::kBFloat16);
    at::autocast::set_autocast_cache_enabled(false);
    at::autocast::set_autocast_enabled(type, is_on);
  }
  ~Autocast() { at::autocast::set_autocast_enabled(type, false); }
};
}  // namespace

// Runs an operation on a GPU, or on the CPU if `gpu` is negative. Writes `count` new tensors to `results` and returns null, or
// writes nothing and returns a message, which lasts until this thread's next call.
extern "C" const char* murmur_call(const char* name, size_t name_len, const Passed* passed, size_t passed_len, int gpu, bool autocast,
                                   at::Tensor** results, size_t count) noexcept {
  thread_local std::string message;
  try {
    const c10::Device device = gpu < 0 ? c10::Device(c10::kCPU) : c10::Device(c10::kCUDA, gpu);
    const c10::OperatorHandle op = find({name, name_len});
    torch::jit::Stack stack = arguments(op.schema(), {passed, passed_len}, device);
    {
      const Autocast scope(device.type(), autocast);
      op.callBoxed(stack);
    }
    std::vector<at::Tensor> found;
    for (const c10::IValue& one : stack) {
      for (at::Tensor& tensor : one.isTensor() ? std::vector{one.toTensor()} : one.toTensorVector()) found.push_back(std::move(tensor));
    }
    TORCH_CHECK(found.size() == count, "it has ", found.size(), " results, and the graph declares ", count);
    for (size_t i = 0; i < count; i++) results[i] = new at::Tensor(std::move(found[i]));
    return nullptr;
  } catch (const c10::Error& error) {
    message = error.what_without_backtrace();
  } catch (const std::exception& error) {
    message = error.what();
  } catch (...) {
    message = "an unknown error";
  }
  return message.c_str();
}
