// A plugin for the AssemblyScript SDK that holds the response headers until it knows the size of the body.
export * from "@solo-io/proxy-runtime/proxy";
import {
  Context,
  FilterDataStatusValues as Data,
  FilterHeadersStatusValues as Head,
  RootContext,
  registerRootContext,
  stream_context as stream,
} from "@solo-io/proxy-runtime";

class Measure extends Context {
  onRequestHeaders(count: u32, isLast: bool): Head {
    stream.headers.request.add("x-result", stream.headers.request.get(":path"));
    return Head.Continue;
  }

  onResponseHeaders(count: u32, isLast: bool): Head {
    return isLast ? Head.Continue : Head.StopIteration;
  }

  onResponseBody(size: usize, isLast: bool): Data {
    if (!isLast) return Data.StopIterationAndBuffer;
    stream.headers.response.add("x-size", size.toString());
    return Data.Continue;
  }
}

class Root extends RootContext {
  createContext(id: u32): Context {
    return new Measure(id, this);
  }
}

registerRootContext((id: u32): RootContext => new Root(id), "measure");
