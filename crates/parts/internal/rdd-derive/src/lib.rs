#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod members;
mod options;

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{Data, DeriveInput, Error, Result, parse_quote};

use crate::members::Members;
use crate::options::{Options, Place};

/// Implements `Row` for a struct or an enum whose fields are all rows.
#[proc_macro_derive(Row, attributes(row))]
pub fn derive_row(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    syn::parse(input)
        .and_then(expand)
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

/// A struct, or one variant of an enum.
struct Shape {
    members: Members,
    /// The name and the aliases of a variant.
    names: Vec<String>,
}

fn expand(mut input: DeriveInput) -> Result<TokenStream> {
    if let Some(lifetime) = input.generics.lifetimes().next() {
        let message = "a row cannot borrow: use rdd::Text or String in place of &str";
        return Err(Error::new_spanned(lifetime, message));
    }
    for parameter in input.generics.type_params_mut() {
        parameter.bounds.push(parse_quote!(::rdd::Row));
    }
    let options = Options::parse(&input.attrs, Place::Type)?;
    let (shapes, particular) = match &input.data {
        Data::Struct(data) => {
            let members = Members::new(quote!(Self), &data.fields, options.case)?;
            let methods = struct_methods(&members);
            let names = Vec::new();
            (vec![Shape { members, names }], methods)
        }
        Data::Enum(data) if !data.variants.is_empty() => {
            let mut shapes = Vec::new();
            for variant in &data.variants {
                let name = &variant.ident;
                let own = Options::parse(&variant.attrs, Place::Variant)?;
                shapes.push(Shape {
                    members: Members::new(quote!(Self::#name), &variant.fields, own.case)?,
                    names: own.names(name, options.case),
                });
            }
            options::check_distinct(shapes.iter().map(|shape| &shape.names), &input.ident)?;
            let methods = enum_methods(&shapes);
            (shapes, methods)
        }
        _ => {
            let message = "a row is a struct, or an enum with at least one variant";
            return Err(Error::new_spanned(&input.ident, message));
        }
    };
    let common = common_items(&shapes);
    let name = &input.ident;
    let (parameters, arguments, bounds) = input.generics.split_for_impl();
    let predicates = bounds.map(|bounds| &bounds.predicates);
    Ok(quote! {
        const _: () = {
            use ::rdd::internal::derive as __rdd;

            #[automatically_derived]
            impl #parameters ::rdd::Row for #name #arguments #bounds {
                #common
                #particular
            }

            // The lifetime keeps the bound from being an error for a type without an order.
            #[automatically_derived]
            impl #parameters ::rdd::SortKey for #name #arguments
            where
                for<'__any> Self: ::core::cmp::Ord,
                #predicates
            {
                #[inline]
                fn compare(&self, other: &Self) -> ::core::cmp::Ordering {
                    ::core::cmp::Ord::cmp(self, other)
                }
            }
        };
    })
}

fn common_items(shapes: &[Shape]) -> TokenStream {
    let types = Vec::from_iter(shapes.iter().flat_map(|shape| shape.members.types()));
    let patterns = Vec::from_iter(shapes.iter().map(|shape| shape.members.pattern()));
    let bindings = Vec::from_iter(shapes.iter().map(|shape| shape.members.bindings()));
    quote! {
        const ALLOCATES: bool = false #(|| <#types as ::rdd::Row>::ALLOCATES)*;
        const SHARES_TEXT: bool = false #(|| <#types as ::rdd::Row>::SHARES_TEXT)*;

        #[inline(always)]
        fn heap_bytes(&self) -> usize {
            match self {
                #(#patterns => 0 #(+ ::rdd::Row::heap_bytes(#bindings))*,)*
            }
        }

        #[inline(always)]
        fn compact(&mut self, __arena: &mut __rdd::TextArena) {
            match self {
                #(#patterns => { #(::rdd::Row::compact(#bindings, __arena);)* })*
            }
        }
    }
}

/// Returns the methods that every type has, with the given bodies.
fn required_methods([schema, encode, decode, read, write]: [TokenStream; 5]) -> TokenStream {
    quote! {
        fn describe(__enclosing: &mut __rdd::Enclosing) -> __rdd::Schema {
            __enclosing.derived::<Self>(|__enclosing| #schema)
        }

        #[inline]
        fn encode(&self, __out: &mut ::std::vec::Vec<u8>) {
            #encode
        }

        #[inline]
        fn decode(__input: &mut __rdd::Decoder<'_>) -> ::core::option::Option<Self> {
            #decode
        }

        #[inline]
        fn read<__S: __rdd::Source>(__source: &mut __S) -> __rdd::Result<Self> {
            #read
        }

        #[inline]
        fn write<__S: __rdd::Sink>(&self, __sink: &mut __S) -> __rdd::Result<()> {
            #write
        }
    }
}

fn struct_methods(members: &Members) -> TokenStream {
    let pattern = members.pattern();
    let (encode, decode, write) = (members.encode(), members.decode(), members.write());
    let required = required_methods([
        members.schema(),
        quote!(let #pattern = self; #encode),
        quote!(::core::option::Option::Some(#decode)),
        members.read(),
        quote!(let #pattern = self; #write),
    ]);
    let optional = members.struct_methods();
    quote!(#required #optional)
}

fn enum_methods(shapes: &[Shape]) -> TokenStream {
    let each = |part: fn(&Members) -> TokenStream| {
        Vec::from_iter(shapes.iter().map(|shape| part(&shape.members)))
    };
    let indexes = Vec::from_iter(0..shapes.len());
    let names = shapes.iter().map(|shape| &shape.names);
    let patterns = each(Members::pattern);
    let schemas = each(Members::schema);
    let encodes = each(Members::encode);
    let decodes = each(Members::decode);
    let reads = each(Members::read_payload);
    let writes = each(Members::write);
    required_methods([
        quote! {
            __rdd::Schema::Enum(::std::vec![#(__rdd::Field::new(&[#(#names),*], #schemas)),*])
        },
        quote! {
            match self {
                #(#patterns => { ::rdd::Row::encode(&#indexes, __out); #encodes })*
            }
        },
        quote! {
            match <usize as ::rdd::Row>::decode(__input)? {
                #(#indexes => ::core::option::Option::Some(#decodes),)*
                _ => ::core::option::Option::None,
            }
        },
        quote! {
            __source.variant(|__index, __source| match __index {
                #(#indexes => { #reads })*
                _ => ::core::unreachable!(),
            })
        },
        quote! {
            match self {
                #(#patterns => __sink.variant(#indexes, |__sink| { #writes }),)*
            }
        },
    ])
}

fn binding(index: usize) -> syn::Ident {
    format_ident!("__field{index}")
}
